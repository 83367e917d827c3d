"""A learning rate that the script sets by hand is noticed, whatever its type."""

import pytest
import torch

from gosgd.extras.run.local_steps.schedulers import RateWatch


@pytest.mark.parametrize("device", ["cpu", "meta"])  # the value of a meta tensor is as out of reach as one on a GPU
def test_a_tensor_rate_that_is_changed_in_place_is_noticed(device):
    optimizer, watch = torch.optim.SGD([torch.zeros(1, requires_grad=True)], 0.1), RateWatch()
    optimizer.param_groups[0]["lr"] = rate = torch.tensor(0.1, device=device)
    watch.remember([optimizer])
    assert not watch.has_changed(optimizer)
    rate.mul_(0.97)
    assert watch.has_changed(optimizer)
