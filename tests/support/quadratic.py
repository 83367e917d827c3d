"""A float64 problem in which each worker pulls its weights towards its own target, independently of the data."""

import os

import torch

OVERRIDES = [
    "data.name=support.quadratic:data",
    "model={name: 'support.quadratic:model'}",
    "optimizer.name=support.quadratic:Descent",
]


def model():
    layer = torch.nn.Linear(15, 16, bias=False, dtype=torch.float64)
    torch.nn.init.zeros_(layer.weight)
    return layer


def data():
    return torch.utils.data.TensorDataset(torch.ones(64, 15, dtype=torch.float64), torch.arange(64) % 16)


def update(weights, rank):
    """Return a worker's local update. The curvature differs by rank, so the mean weights depend on every exchange."""
    target = torch.arange(240, dtype=torch.float64).mul(rank + 1).sin()
    return 0.05 * (rank + 1) * (target - weights)


class Descent(torch.optim.SGD):
    def step(self):
        weights = self.param_groups[0]["params"][0].data.view(-1)
        weights += update(weights, int(os.environ["RANK"]))
