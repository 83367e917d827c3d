"""A model whose workers also dump their state dict and per-element push-sum mass with every checkpoint."""

import os

import torch
from torch import nn

from gosgd.trainers.worker.checkpoints import WorkerCheckpoints

SAVE = WorkerCheckpoints.save


def weights(model):
    state = {
        name: one.full_tensor() if hasattr(one, "full_tensor") else one for name, one in model.state_dict().items()
    }
    return {name: one.cpu().clone() for name, one in state.items() if torch.is_tensor(one)}


def observed_save(self, *arguments, **options):
    SAVE(self, *arguments, **options)
    exchange, model = self._exchange, self._trainer.bare_model
    masses = [exchange.algorithm.masses if exchange.traits.has_mass else [1]]
    shard = exchange.job.shard
    if shard is not None:
        own, masses = masses[0], [None] * shard.count
        torch.distributed.all_gather_object(masses, own, shard.group)
    labels = torch.zeros_like(exchange.flat.vector)
    for block in range(len(masses[0])):
        labels[exchange.transport.spec.part(block)] = block + (shard.index * len(masses[0]) if shard else 0)
    with exchange.flat.replaced(labels):
        labelled = weights(model)
    seen = {"weights": weights(model), "labels": labelled, "masses": torch.tensor(masses).flatten().double()}
    if shard is None or shard.index == 0:
        torch.save(seen | {"step": exchange.steps}, f"seen-{exchange.me.rank}.pt")


class Network(nn.Module):
    def __init__(self, dtype="float32", head_dtype=None):
        super().__init__()
        self.body = nn.Sequential(nn.Conv2d(1, 3, 3), nn.BatchNorm2d(3), nn.Conv2d(3, 5, 3), nn.Flatten())
        self.head = nn.Linear(80, 10)
        self.tied = self.head
        self.to(getattr(torch, dtype)).head.to(getattr(torch, head_dtype or dtype))
        if "RANK" in os.environ:
            WorkerCheckpoints.save = observed_save

    def forward(self, images):
        features = self.body(images.to(self.body[0].weight.dtype))
        return self.head(features.to(self.head.weight.dtype)).float()


class Unfreezing(Network):
    def __init__(self):
        super().__init__()
        self.calls = 0
        self.head.requires_grad_(False)

    def forward(self, images):
        self.calls += self.training
        self.head.requires_grad_(self.calls > 3)
        return super().forward(images)

    def get_extra_state(self):
        return {"calls": self.calls}

    def set_extra_state(self, state):
        self.calls = state["calls"]
