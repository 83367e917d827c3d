"""Spawns its own ranks, so it is meant to be started with `python` instead of a launcher."""

import os
from pathlib import Path

import torch
import torch.distributed as dist
import torch.multiprocessing as mp
from shared import notes
from shared.problem import BATCH, EPOCHS, TRAIN, Net
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler


def train(rank, ranks):
    os.environ["RANK"] = str(rank)
    dist.init_process_group("gloo", init_method=Path("store").resolve().as_uri(), rank=rank, world_size=ranks)
    model = DistributedDataParallel(Net())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
    sampler = DistributedSampler(TRAIN)
    loader = DataLoader(TRAIN, BATCH, sampler=sampler)
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        for rows, x, y in loader:
            notes.batch(epoch, rows, optimizer)
            optimizer.zero_grad()
            cross_entropy(model(x), y).backward()
            optimizer.step()
    dist.destroy_process_group()


if __name__ == "__main__":
    mp.spawn(train, args=(2,), nprocs=2)
