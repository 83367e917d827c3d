"""The built-in trainer does not start with 16-bit weights, unless the user or the optimizer accounts for them."""

import pytest
import torch
from support.commands import main
from torch import nn


class Narrow(nn.Module):
    def __init__(self, frozen=False):
        super().__init__()
        self.body = nn.Linear(64, 10, dtype=torch.bfloat16).requires_grad_(not frozen)
        self.head = nn.Linear(10, 10)

    def forward(self, inputs):
        return self.head(self.body(inputs.flatten(1).bfloat16()).float())


class Compensating(torch.optim.SGD):
    """Stands for an optimizer with Kahan summation or stochastic rounding."""


@pytest.mark.parametrize(
    ("setting", "code"),
    [
        ("optimizer={name: sgd, lr: 0.1}", 2),
        ("optimizer={name: 'torch.optim:Adam'}", 2),
        (f"optimizer={{name: '{__name__}:Compensating'}}", 0),
        ("model.frozen=true", 0),
        ("run.allow=low_precision_weights", 0),
    ],
)
def test_trained_16_bit_weights_are_rejected(setting, code, tmp_path, capsys):
    job = ["digits", f"model={{name: '{__name__}:Narrow'}}", f"run.dir={tmp_path}/run", setting]
    assert main(["train", *job, "--dry-run"]) == main(["validate", *job]) == code
    assert capsys.readouterr().err.count("add low_precision_weights to run.allow") == code
