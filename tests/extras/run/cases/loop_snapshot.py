"""Resumes from its own snapshot when it is run again. The argument is the total number of epochs to train up to."""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
from shared import notes
from shared.problem import BATCH, EPOCHS, TRAIN, Net, evaluate, is_main
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import CosineAnnealingLR
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
torch.manual_seed(0)
model = DistributedDataParallel(Net())
optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
sampler = DistributedSampler(TRAIN)
loader = DataLoader(TRAIN, BATCH, sampler=sampler)
scheduler = CosineAnnealingLR(optimizer, EPOCHS * len(loader), eta_min=0.01)
parts = {"model": model.module, "optimizer": optimizer, "scheduler": scheduler}

first_epoch = 0
if Path("snapshot.pt").exists():
    snapshot = torch.load("snapshot.pt")
    first_epoch = snapshot["epochs"]
    for name, part in parts.items():
        part.load_state_dict(snapshot[name])
    notes.metric(f"epoch-{first_epoch - 1}.pt", evaluate(model))
notes.same("first epoch", first_epoch)

for epoch in range(first_epoch, int(sys.argv[1])):
    sampler.set_epoch(epoch)
    for rows, x, y in loader:
        notes.batch(epoch, rows, optimizer)
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()
        scheduler.step()
    if is_main():
        torch.save(model.module.state_dict(), f"epoch-{epoch}.pt")
        torch.save({name: part.state_dict() for name, part in parts.items()} | {"epochs": epoch + 1}, "draft.pt")
        Path("draft.pt").replace("snapshot.pt")

notes.end(model, optimizer)
if is_main():
    torch.save(model.module.state_dict(), "model.pt")
dist.destroy_process_group()
