"""Custom training loops that use `balanced_sync`, `worker.group` or a test score."""

import copy
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist
from support.loops import fixed_mlp, samples
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader


def collate(rows):
    """Return a time-major batch with names, which nobody but this function could divide."""
    inputs, labels, names = zip(*rows, strict=True)
    return torch.stack(inputs, dim=1), torch.stack(labels), names


def named_samples():
    return [(x, y, str(index)) for index, (x, y) in enumerate(zip(*samples(42, 0, torch.float64), strict=True))]


def training_parts(model):
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)  # which multiplies the current rate


def balanced(worker, kill_at=None, loader_workers=0, mistake=None):
    model, counts = fixed_mlp(3), {"steps": 0}
    optimizer, scheduler = training_parts(model)
    loader = DataLoader(named_samples(), 4, shuffle=True, collate_fn=collate, num_workers=loader_workers)
    batches = worker.batches(loader)
    worker.attach(model, optimizer, schedulers=[scheduler], state={"counts": counts})
    is_restarted = Path("killed").exists()
    for step in worker.steps():
        if is_restarted:
            Path("rejoined").touch()
        elif worker.rank == 1 and step == kill_at:
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        elif kill_at and step > kill_at and not Path("rejoined").exists():
            time.sleep(1)
        if mistake == "outside":
            next(batches)
        optimizer.zero_grad()
        for _ in range(1 + (mistake == "twice")):
            for weight in worker.micro_batches():
                inputs, labels, names = next(batches)
                assert len(names) == len(labels) <= 4
                (weight * cross_entropy(model(inputs.T), labels)).backward()
        optimizer.step()
        counts["steps"] += 1
    assert counts["steps"] == worker.total_steps


def grouped(worker):
    """Save the ranks that `worker.group` reaches, and the batch statistics that `SyncBatchNorm` has seen."""
    ranks = torch.zeros(worker.world_size, device=worker.device)
    ranks[worker.global_rank] = 1
    dist.all_reduce(ranks, group=worker.group)
    norm = nn.SyncBatchNorm(1, momentum=1.0) if worker.device.type == "cuda" else nn.BatchNorm1d(1)
    optimizer = torch.optim.SGD(norm.to(worker.device).parameters(), 0.1)
    model, seen = worker.attach(norm, optimizer), {"ranks": ranks.nonzero().flatten().tolist()}
    for _ in worker.steps():
        inputs = torch.tensor([[-1.0], [1.0]], device=worker.device) + worker.global_rank
        (model(inputs) * torch.randn_like(inputs)).sum().backward()
        seen["mean"] = norm.running_mean.item()
        optimizer.step()
        torch.save(seen | {"copy": copy.deepcopy(norm).weight.shape}, worker.run_dir / f"seen-{worker.global_rank}.pt")


def overshooting(worker, lr=0.05, held_out="test", evaluates_state=False):
    """The weight goes from 0 towards 1. It is best at 0.5 on validation data, and at 0.9 on test data."""
    model, optimum, offset = nn.Linear(1, 1, bias=False), {"validation": 0.5, "test": 0.9}[held_out], [0.0]
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr)
    (worker.run_dir / "split").write_text(held_out)
    worker.attach(model, optimizer, evaluate=lambda model: {"loss": (model.weight + offset[0] - optimum).square()})
    for _ in worker.steps():
        optimizer.zero_grad()
        (model(torch.ones(1)) - 1).square().backward()
        optimizer.step()
        offset[0] += 0.01 * evaluates_state
