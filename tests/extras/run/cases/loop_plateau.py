"""ReduceLROnPlateau, early stopping, and a best model that all ranks load at the end."""

import math

import torch
import torch.distributed as dist
from shared import notes
from shared.problem import BATCH, TRAIN, Net, evaluate, is_main
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.utils.data import DataLoader, DistributedSampler

PROGRESS = 10.0  # no epoch improves the loss by this much, so the decisions do not depend on the step order

dist.init_process_group("gloo")
torch.manual_seed(0)
model = DistributedDataParallel(Net())
optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
sampler = DistributedSampler(TRAIN)
loader = DataLoader(TRAIN, BATCH, sampler=sampler)
scheduler = ReduceLROnPlateau(optimizer, factor=0.5, patience=1, threshold=PROGRESS, threshold_mode="abs")

best, waited = math.inf, 0
for epoch in range(30):
    sampler.set_epoch(epoch)
    for rows, x, y in loader:
        notes.batch(epoch, rows, optimizer)
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()
    loss = evaluate(model)
    scheduler.step(loss)
    notes.agreed("validation loss", loss)
    notes.same("learning rate", optimizer.param_groups[0]["lr"])
    waited = 0 if loss < best - PROGRESS else waited + 1
    if loss < best:
        best = loss
        if is_main():
            torch.save(model.module.state_dict(), "best.pt")
    if waited == 4:
        break

dist.barrier()
model.module.load_state_dict(torch.load("best.pt"))
notes.metric("best.pt", best)
notes.metric("model.pt", best)
notes.metric("model.pt", evaluate(model))
notes.end(model, optimizer)
if is_main():
    torch.save(model.module.state_dict(), "model.pt")
dist.destroy_process_group()
