"""Two folds of a cross-validation, each with a new model, optimizer and DataLoader."""

import torch
import torch.distributed as dist
from shared import notes
from shared.problem import BATCH, EPOCHS, TRAIN, Net, evaluate, is_main
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import LinearLR
from torch.utils.data import DataLoader, DistributedSampler, Subset

dist.init_process_group("gloo")
torch.manual_seed(0)

for fold in range(2):
    data = Subset(TRAIN, [row for row in range(len(TRAIN)) if row % 5 != fold])
    sampler = DistributedSampler(data)
    loader = DataLoader(data, BATCH, sampler=sampler)
    model = DistributedDataParallel(Net())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
    scheduler = LinearLR(optimizer, 1.0, 0.1, total_iters=EPOCHS * len(loader))
    notes.same("first weights", notes.digest(model))
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        for rows, x, y in loader:
            notes.batch(fold * EPOCHS + epoch, rows, optimizer)
            optimizer.zero_grad()
            cross_entropy(model(x), y).backward()
            optimizer.step()
            scheduler.step()
    notes.metric(f"fold-{fold}.pt", evaluate(model))
    notes.end(model, optimizer)
    if is_main():
        torch.save(model.module.state_dict(), f"fold-{fold}.pt")
    torch.manual_seed(1)

dist.destroy_process_group()
