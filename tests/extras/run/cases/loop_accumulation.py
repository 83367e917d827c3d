"""Gradient accumulation with no_sync, controlled by the script's own batch counter."""

import contextlib

import torch
import torch.distributed as dist
from shared import notes
from shared.problem import BATCH, EPOCHS, TRAIN, Net, evaluate, is_main
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import LinearLR
from torch.utils.data import DataLoader, DistributedSampler

ACCUMULATION = 2

dist.init_process_group("gloo")
torch.manual_seed(0)
model = DistributedDataParallel(Net())
optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
sampler = DistributedSampler(TRAIN)
loader = DataLoader(TRAIN, BATCH, sampler=sampler)
scheduler = LinearLR(optimizer, 1.0, 0.5, total_iters=EPOCHS * len(loader) // ACCUMULATION)

for epoch in range(EPOCHS):
    sampler.set_epoch(epoch)
    for index, (rows, x, y) in enumerate(loader):
        notes.batch(epoch, rows, optimizer)
        updates = (index + 1) % ACCUMULATION == 0
        with contextlib.nullcontext() if updates else model.no_sync():
            (cross_entropy(model(x), y) / ACCUMULATION).backward()
        if updates:
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()

notes.metric("model.pt", evaluate(model))
notes.end(model, optimizer)
if is_main():
    torch.save(model.module.state_dict(), "model.pt")
dist.destroy_process_group()
