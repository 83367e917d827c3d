"""The same loop with DDP and with `gosgd.attach`. Each process writes the processor time of its steps to a file."""

from __future__ import annotations

import argparse
import contextlib
import json
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import gosgd

BATCH, FEATURES, RHO = 16, 784, 0.1


def main() -> None:
    """Train for one epoch."""
    parser = argparse.ArgumentParser()
    parser.add_argument("kind", choices=["unchanged", "attach"])
    parser.add_argument("folder", type=Path)
    parser.add_argument("--width", type=int, required=True)
    parser.add_argument("--steps", type=int, required=True)
    given = parser.parse_args()
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    count, width = given.steps * BATCH * dist.get_world_size(), given.width
    data = TensorDataset(torch.randn(count, FEATURES), torch.randint(10, (count,)))
    loader = DataLoader(data, BATCH, sampler=DistributedSampler(data))
    model: nn.Module = nn.Sequential(
        nn.Linear(FEATURES, width), nn.ReLU(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, 10)
    )
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, len(loader))
    times = []
    with contextlib.ExitStack() as stack:
        if given.kind == "attach":
            stack.enter_context(gosgd.attach(model, optimizer, rho=RHO))
        else:
            model = nn.parallel.DistributedDataParallel(model)
        for inputs, targets in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs), targets).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            scheduler.step()
            times.append(time.process_time())
    (given.folder / f"times-{dist.get_rank()}.json").write_text(json.dumps(times))


if __name__ == "__main__":
    main()
