"""A federated job in which each worker has its own training and test set, with reference metrics in plain PyTorch."""

import os
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

import gosgd
from gosgd.trainers.checkpoints.file_format import read

JOB = """\
name: hospitals
data: {name: 'support.hospitals:data', batch_size: 4, partition: {name: own}}
model: {name: 'support.hospitals:model'}
optimizer: {name: sgd, lr: 0.3}
exchange: {method: persyn, tau: 7}
train: {steps: 30, stop: each}
run: {dir: run, workers: 2, eval_every: 10, tensorboard: false}
"""
SHARED = "data={name: 'support.hospitals:data', batch_size: 4, shared: true}"
ON_TEST_DATA = ["data.held_out=test", "run.allow=selection_on_test_data"]


def samples(rank, size):
    x = torch.randn(size, 2, generator=torch.Generator().manual_seed(size))
    return x, (x[:, rank] > 0).long()


def held_out(rank):
    return samples(rank, (12, 36)[rank])


def data(shared=False, private=False, flip_second=False):
    rank = 0 if shared else int(os.environ["RANK"])
    if private and rank != int(os.environ.get("LOCAL_RANK", 0)):
        raise FileNotFoundError(f"hospital-{rank}.csv")
    x, y = held_out(rank)
    return TensorDataset(*samples(rank, 40)), TensorDataset(x, 1 - y if flip_second and rank else y)


def model():
    return nn.Sequential(nn.Dropout(0.1), nn.Linear(2, 2))


def saved_weights(folder):
    state = load_file(Path(folder) / "model.safetensors")
    return state["1.weight"], state["1.bias"]


def local_weights(run, rank):
    """Return the weights of a worker's last checkpoint, which precedes the final average."""
    vector = read(max(Path(run).glob(f"checkpoints/worker-{rank}/step-*")))[1]["vector"]
    return vector[:4].view(2, 2), vector[16:18]  # tensors are aligned to 64 bytes


def metrics(weights, sets, prefix=""):
    """Evaluate each model on the corresponding set, and pool all predictions."""
    logits = torch.cat([functional.linear(x, *one) for one, (x, _) in zip(weights, sets, strict=True)])
    y = torch.cat([y for _, y in sets])
    accuracy = (logits.argmax(1) == y).double().mean()
    return {f"{prefix}accuracy": accuracy.item(), f"{prefix}loss": functional.cross_entropy(logits, y).item()}


def check_summary(run, shared=False):
    summary = gosgd.open_run(run).summary
    sets = [held_out(0 if shared else rank) for rank in range(2)]
    expected = metrics([saved_weights(Path(run) / "final")] * 2, sets)
    expected |= metrics([local_weights(run, rank) for rank in range(2)], sets, "local_")
    assert {name: summary[name] for name in expected} == pytest.approx(expected, rel=1e-5), (summary, expected)
    assert summary["eval_local"] == {"workers": 2, "missing": []}
    assert summary.get("pooled_sets") == (None if shared else {"workers": 2, "missing": []})
    return summary
