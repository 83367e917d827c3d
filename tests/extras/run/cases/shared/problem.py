"""The data and the model that all scripts in cases/ share.

The problem is convex and its labels are noisy, so any order of the steps ends at nearly the same held-out loss.
"""

import json
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

FEATURES, CLASSES, BATCH, EPOCHS = 4, 3, 16, 4


def _rows(count, seed):
    """Return a data set of (sample index, features, label)."""
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(count, FEATURES, generator=generator)
    y = torch.multinomial((1.5 * x[:, :CLASSES]).softmax(1), 1, generator=generator).flatten()
    return TensorDataset(torch.arange(count), x, y)


TRAIN, TEST = _rows(640, seed=0), _rows(200, seed=1)


class Net(nn.Module):
    """A linear classifier. With `backbone`, a frozen random rotation and a BatchNorm come before it."""

    def __init__(self, backbone=False):
        super().__init__()
        self.backbone = nn.Sequential()
        if backbone:
            rotation = nn.Linear(FEATURES, FEATURES).requires_grad_(False)
            nn.init.orthogonal_(rotation.weight)
            self.backbone.extend([rotation, nn.BatchNorm1d(FEATURES)])
        self.head = nn.Linear(FEATURES, CLASSES)

    def forward(self, x):
        return self.head(self.backbone(x))


def is_main():
    return not dist.is_initialized() or dist.get_rank() == 0


def share_of_test_set():
    return DataLoader(TEST, 20, sampler=DistributedSampler(TEST, shuffle=False))


@torch.no_grad()
def evaluate(model):
    """Return the mean test loss. Each rank evaluates its shard of the test set, and the sums are all-reduced."""
    model.eval()
    total = torch.zeros(())
    for _, x, y in share_of_test_set():
        total += cross_entropy(model(x), y, reduction="sum")
    if dist.is_initialized():
        dist.all_reduce(total)
    model.train()
    return total.item() / len(TEST)


@torch.no_grad()
def evaluate_alone(model):
    _, x, y = TEST.tensors
    return cross_entropy(model(x), y).item()


def write_predictions(path, rows, logits):
    Path(path).write_text(json.dumps(list(zip(rows.tolist(), logits.tolist(), strict=True))))


def join_predictions():
    parts = [json.loads(path.read_text()) for path in sorted(Path().glob("part-*.json"))]
    Path("predictions.json").write_text(json.dumps([row for part in parts for row in part]))
