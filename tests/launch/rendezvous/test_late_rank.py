"""Under torchrun, rank 0 may finish before another rank has joined."""

import json

import pytest
from support.launching import under_torchrun

LATE = """
import os
import time
from pathlib import Path

from torch import nn


def net():
    if os.environ["RANK"] == "1":
        while not any(Path("runs/small/checkpoints").glob("worker-0/step-*")):
            time.sleep(0.05)
        time.sleep(1)  # rank 0 leaves right after its last checkpoint
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
"""


@pytest.mark.slow
def test_rank_0_waits_for_late_rank_even_when_weight_exchange_is_disabled(job):
    (job / "late.py").write_text(LATE)
    under_torchrun("small.yaml", "exchange={method: none}", "model={name: 'late:net'}", "train.steps=10")
    assert json.loads((job / "runs/small/final/summary.json").read_text())["interrupted"] is False
