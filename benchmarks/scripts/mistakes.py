"""A script for torchrun with one mistake, which its argument chooses. A comment marks the line that a user needs.

The file `progress` has the time of the last step. With `long_evaluation` there is no mistake.
"""

import ctypes
import fcntl
import os
import re
import sys
import threading
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.utils.data import DataLoader, Dataset


class Samples(Dataset[tuple[torch.Tensor, torch.Tensor]]):
    """Random numbers. The mistakes are in the sixth batch of rank 1."""

    def __init__(self, mistake: str, count: int) -> None:
        self.mistake, self.count = mistake, count
        self.lock = threading.Lock()
        self.lock.acquire()  # as if another thread held it at the fork

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        if index == 40 and self.mistake == "lock_in_loader":
            self.lock.acquire()  # lock_in_loader
        if index == 40 and self.mistake == "segfault_in_loader":
            ctypes.string_at(0)  # segfault_in_loader
        return torch.randn(8), torch.randn(1)


def build_model(mistake: str) -> Any:
    """Return a small model in DDP or in FSDP."""
    model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 1))
    if mistake != "fsdp_save_on_rank_0":
        return nn.parallel.DistributedDataParallel(model)
    from torch.distributed.fsdp import fully_shard

    return fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))


def evaluate(model: nn.Module, seconds: float) -> None:
    """Use the model for some time."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        model(torch.randn(8, 8))
        time.sleep(0.05)


def main(mistake: str) -> None:
    """Train for two epochs."""
    rank = int(os.environ["RANK"])
    Path("progress").touch()
    if os.environ.get("TORCH_DISTRIBUTED_DEBUG") == "DETAIL":  # in torch 2.13.0, DDP's constructor then crashes in this
        dist.Logger.set_construction_data_and_log = lambda *_: None  # type: ignore[method-assign]
    with Path("cache.lock").open("w") as cache:
        if mistake == "file_lock_at_start":
            fcntl.flock(cache, fcntl.LOCK_EX)  # file_lock_at_start
        dist.init_process_group("gloo")
    model = build_model(mistake)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    data = Samples(mistake if rank == 1 else "", 72 if (mistake, rank) == ("fewer_batches", 1) else 80)
    loader = DataLoader(data, 8, num_workers=1 if mistake.endswith("loader") else 0)
    for epoch in range(2):
        for step, (inputs, targets) in enumerate(loader):
            here = mistake if (rank, step) == (1, 5) else ""
            if here == "regex_holds_gil":
                re.match(r"(a+)+$", "a" * 64 + "b")  # regex_holds_gil
            if here == "segfault":
                ctypes.string_at(0)  # segfault
            optimizer.zero_grad()
            loss = nn.functional.mse_loss(model(inputs), targets)
            if here == "skipped_backward":
                continue
            loss.backward()  # type: ignore[no-untyped-call]  # stop_on_one_rank
            optimizer.step()
            Path("progress").touch()
            if here == "stop_on_one_rank":
                return
            if mistake == "reduce_on_rank_0" and rank == 0 and step == 5:
                dist.all_reduce(loss.detach())  # reduce_on_rank_0
            if mistake == "both_receive_first" and step == 5:
                dist.recv(torch.zeros(1), 1 - rank)  # both_receive_first
                dist.send(torch.ones(1), 1 - rank)
        if mistake == "long_evaluation" and rank == epoch == 0:
            evaluate(model.module, 120)
        if mistake == "barrier_on_rank_0" and rank == 0:
            torch.save(model.state_dict(), "model.pt")
            dist.barrier()  # barrier_on_rank_0
        if mistake == "fsdp_save_on_rank_0" and rank == 0:
            torch.save([one.full_tensor() for one in model.parameters()], "model.pt")  # fsdp_save_on_rank_0
        if mistake in ("fewer_batches", "skipped_backward", "fsdp_save_on_rank_0"):
            dist.barrier()  # fewer_batches skipped_backward
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1])
