"""Mean-square regularizer: value, gradient and selected layers."""

import pytest
import torch
from torch import nn

from gosgd.regularizers import MeanSquare


def network() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 5), nn.ReLU(), nn.Linear(5, 4), nn.ReLU(), nn.Linear(4, 3)).double()


class Twice(nn.Module):
    """Model that calls its layer for the first two samples and again for the others."""

    def __init__(self, layer: nn.Module) -> None:
        super().__init__()
        self.layer = layer

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return torch.cat([self.layer(x[:2]), self.layer(x[2:])])


def test_penalty_sums_mean_squares_of_hidden_layers():
    model = network()
    penalty = MeanSquare(model, weight=0.5)
    inputs = torch.randn(7, 6, dtype=torch.double)
    model(inputs)
    first = model[0](inputs)
    second = model[2](torch.relu(first))
    model(inputs)
    expected = 0.5 * ((first**2).mean() + (second**2).mean())
    assert torch.allclose(penalty(torch.zeros(7, dtype=torch.long)), expected, rtol=1e-12)


def test_repeated_layer_calls_are_pooled_into_one_batch():
    model = network()
    penalty = MeanSquare(model, weight=1.0, layers=["0"])
    inputs = torch.randn(7, 6, dtype=torch.double)
    model(inputs)
    expected = penalty(torch.zeros(7, dtype=torch.long))
    twice = nn.Sequential(Twice(model[0]))
    penalty = MeanSquare(twice, weight=1.0, layers=["0.layer"])
    twice(inputs)
    assert torch.allclose(penalty(torch.zeros(7, dtype=torch.long)), expected, rtol=1e-12)


def test_penalty_requires_fresh_training_mode_forward_pass():
    model = network()
    penalty = MeanSquare(model)
    targets = torch.zeros(2, dtype=torch.long)
    model.eval()
    model(torch.randn(2, 6, dtype=torch.double))
    assert penalty(targets) == 0
    with pytest.raises(ValueError, match="expected a forward pass"):
        penalty(targets)
    model.train()
    model(torch.randn(2, 6, dtype=torch.double))
    penalty(targets)
    with pytest.raises(ValueError, match="expected a forward pass"):
        penalty(targets)
    penalty.remove()
    model(torch.randn(2, 6, dtype=torch.double))
    with pytest.raises(ValueError, match="expected a forward pass"):
        penalty(targets)


def test_invalid_options_and_models_are_rejected():
    with pytest.raises(ValueError, match="weight: got -1"):
        MeanSquare(network(), weight=-1.0)
    with pytest.raises(ValueError, match="has no linear or convolution layers"):
        MeanSquare(nn.Sequential(nn.Linear(3, 2)))
