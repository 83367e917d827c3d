"""Trains without DDP. The argument selects the alternative, such as `spawn`."""

import os
import signal
import sys

import torch
import torch.distributed as dist
import torch.multiprocessing as mp
from torch import nn


def train(rank, way):
    if way == "spawn":
        dist.init_process_group("gloo", rank=rank, world_size=2)
    else:
        dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
    if way == "fsdp":
        from torch.distributed.fsdp import fully_shard

        fully_shard(model, mesh=dist.device_mesh.init_device_mesh("cpu", (2,)))
    optimizer = torch.optim.AdamW(model.parameters(), 0.1)
    torch.manual_seed(rank)
    for step in range(6):
        optimizer.zero_grad()
        model(torch.randn(8, 4)).square().mean().backward()
        for parameter in model.parameters() if way != "fsdp" else ():
            dist.all_reduce(parameter.grad)
        optimizer.step()
        if way == "dies" and (rank, step) == (1, 3):
            os.kill(os.getpid(), signal.SIGKILL)
    state = {name: one.full_tensor() if way == "fsdp" else one for name, one in model.state_dict().items()}
    torch.save(state, f"result-{rank}.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    if sys.argv[1] == "spawn":
        mp.start_processes(train, ("spawn",), 2, start_method="fork")
    else:
        train(int(os.environ["RANK"]), sys.argv[1])
