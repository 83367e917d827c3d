"""A training loop with a checkpoint per epoch, a best-model checkpoint, and one prediction file per rank."""

import math

import torch
import torch.distributed as dist
from shared import notes
from shared.problem import (
    BATCH,
    EPOCHS,
    TRAIN,
    Net,
    evaluate,
    is_main,
    join_predictions,
    share_of_test_set,
    write_predictions,
)
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import StepLR
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
torch.manual_seed(0)
model = DistributedDataParallel(Net())
optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
sampler = DistributedSampler(TRAIN)
loader = DataLoader(TRAIN, BATCH, sampler=sampler)
scheduler = StepLR(optimizer, step_size=1, gamma=0.7)
notes.same("main process", is_main())

best = math.inf
for epoch in range(EPOCHS):
    sampler.set_epoch(epoch)
    for rows, x, y in loader:
        notes.batch(epoch, rows, optimizer)
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()
    scheduler.step()
    loss = evaluate(model)
    notes.agreed("weights after an epoch", notes.digest(model))
    notes.metric(f"epoch-{epoch}.pt", loss)
    if is_main():
        torch.save(model.module.state_dict(), f"epoch-{epoch}.pt")
        if loss < best:
            torch.save(model.module.state_dict(), "best.pt")
    best = min(best, loss)

notes.metric("best.pt", best)
notes.end(model, optimizer)
if is_main():
    torch.save(model.module.state_dict(), "model.pt")

with torch.no_grad():
    parts = [(rows, model.module(x)) for rows, x, _ in share_of_test_set()]
write_predictions(f"part-{dist.get_rank()}.json", *map(torch.cat, zip(*parts, strict=True)))
dist.barrier()
if is_main():
    join_predictions()
dist.destroy_process_group()
