"""A script for torchrun that times all-reduces in its steps, or the end of its epochs. Each rank writes a file."""

import argparse
import json
import resource
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

WIDTH = 2048


def all_reduces(size: int, count: int) -> dict[str, list[float]]:
    """Return the seconds of all-reduces of `size` bytes between the backward pass and the update."""
    model = nn.parallel.DistributedDataParallel(nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    values, steps = torch.zeros(size // 4), []
    for _ in range(12):
        model(torch.randn(1)).sum().backward()
        dist.barrier()
        times = []
        for _ in range(count):
            began = time.perf_counter()
            dist.all_reduce(values)
            times.append(time.perf_counter() - began)
        steps.append(times)
        optimizer.step()
    return {"all_reduce": [seconds for times in steps[4:] for seconds in times]}


def ends_of_epochs(parameters: int, epochs: int) -> dict[str, list[float]]:
    """Return the seconds from the last step of each epoch to the end of its loop, and those of an all-reduce."""
    layers = [nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(max(1, round(parameters / WIDTH**2)))]
    model = nn.parallel.DistributedDataParallel(nn.Sequential(*layers))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    rows = torch.randn(2 * dist.get_world_size(), WIDTH)
    loader = DataLoader(rows, sampler=DistributedSampler(rows))  # type: ignore[arg-type, var-annotated]
    ends, sums = [], []
    for _ in range(epochs):
        for row in loader:
            optimizer.zero_grad(set_to_none=False)
            model(row).square().mean().backward()
            optimizer.step()
            dist.barrier()
            began = time.perf_counter()
        ends.append(time.perf_counter() - began)
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    values = torch.zeros(len(layers) * WIDTH**2)
    for _ in range(epochs):
        dist.barrier()
        began = time.perf_counter()
        dist.all_reduce(values)
        sums.append(time.perf_counter() - began)
    return {"end_of_epoch": ends, "all_reduce": sums, "peak_copies": [peak / values.nbytes]}


def main() -> None:
    """Measure, and write the figures."""
    parser = argparse.ArgumentParser()
    parser.add_argument("kind", choices=["all_reduces", "ends_of_epochs"])
    parser.add_argument("size", type=int)
    parser.add_argument("count", type=int)
    given = parser.parse_args()
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    figures = (all_reduces if given.kind == "all_reduces" else ends_of_epochs)(given.size, given.count)
    Path(f"figures-{dist.get_rank()}.json").write_text(json.dumps(figures))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
