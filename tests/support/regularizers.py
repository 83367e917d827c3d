"""User-defined regularizers, and reference formulas for the built-in ones that use no gosgd code."""

import re
from pathlib import Path

import torch
from torch import nn

from gosgd.regularizers import REGULARIZERS
from gosgd.regularizers.base import Regularizer, RegularizerConfig


def example_of_the_manual():
    page = (Path(__file__).parents[2] / "docs" / "extending/regularizer.md").read_text()
    namespace = {}
    exec(re.search(r"```python\n(# l1\.py\n.*?)```", page, re.DOTALL)[1], namespace)
    return namespace["L1"]


KINDS = {name: REGULARIZERS.get(name) for name in REGULARIZERS.names()} | {"manual": example_of_the_manual()}


def small_classifier():
    torch.manual_seed(0)
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 8), nn.LayerNorm(8), nn.Tanh(), nn.Linear(8, 10))


class Keeper(Regularizer):
    """A regularizer without a loss, which stores the activations that it receives so that tests can inspect them."""

    Options = RegularizerConfig

    def losses(self, seen, targets):
        self.seen = seen
        return {}


def shade_formula(rows):
    """Return the SHADE loss (Blot's thesis, eq. 4.10) with the initial moving averages, for rows [samples, neurons]."""
    absent = torch.exp(-rows.clamp(min=0))
    return (absent * (rows + 1) ** 2 + (1 - absent) * (rows - 1) ** 2).mean(0).sum()


def vcl_formula(y):
    """Return the variance constancy loss (Littwin and Wolf 2018, eq. 17) with n = 2 and the initial beta."""
    return ((1 - y[:2].var(0) / (y[2:4].var(0) + 1)) ** 2).mean()


def assert_same_with_gradients(got, expected, model, tolerance=1e-9):
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    results = [
        (loss, *torch.autograd.grad(loss, trained, retain_graph=True, materialize_grads=True))
        for loss in (got, expected)
    ]
    torch.testing.assert_close(*results, rtol=tolerance, atol=tolerance)
    assert any(gradient.any() for gradient in results[0][1:])
