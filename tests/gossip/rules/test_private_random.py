"""The random numbers of an overlapped exchange do not depend on the training thread."""

import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from gosgd.utils.errors import ConfigError
from gosgd.utils.private_random import private_random


def draw_after(action):
    with private_random(7, rejects_reseeding=True):
        action()
        return torch.rand(3).tolist()


def test_only_the_exchange_itself_must_not_set_the_global_seed():
    expected = draw_after(lambda: torch.Generator().manual_seed(1))
    with ThreadPoolExecutor(1) as training:
        assert draw_after(lambda: training.submit(torch.manual_seed, torch.initial_seed() ^ 1).result()) == expected
    with pytest.raises(ConfigError, match="manual_seed and then rand"):
        draw_after(lambda: torch.manual_seed(5))
    assert sys.getprofile() is None
