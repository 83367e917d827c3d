"""loop_one_cycle.py written for the API of release 825c959, with `attach` and `JobSampler`."""

import torch
import torch.distributed as dist
from shared import notes
from shared.problem import BATCH, EPOCHS, TRAIN, Net, evaluate
from torch.nn.functional import cross_entropy
from torch.optim.lr_scheduler import OneCycleLR
from torch.utils.data import DataLoader

import gosgd

dist.init_process_group("gloo")
torch.manual_seed(0)
model = Net()
optimizer = torch.optim.SGD(model.parameters(), lr=0.3)

with gosgd.attach(model, optimizer, rho="auto") as exchange:
    sampler = gosgd.JobSampler(TRAIN, exchange, batch_size=BATCH)
    loader = DataLoader(TRAIN, batch_sampler=sampler)
    scheduler = OneCycleLR(optimizer, max_lr=0.2, total_steps=EPOCHS * len(loader))
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        for rows, x, y in loader:
            notes.batch(epoch, rows, optimizer)
            optimizer.zero_grad()
            cross_entropy(model(x), y).backward()
            optimizer.step()
            scheduler.step()

notes.metric("model.pt", evaluate(model))
notes.end(model, optimizer)
if exchange.holds_consensus:
    torch.save(model.state_dict(), "model.pt")
dist.destroy_process_group()
