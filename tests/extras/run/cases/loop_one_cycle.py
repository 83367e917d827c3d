"""Uses OneCycleLR, which raises an error if it is stepped more than `total_steps` times."""

import torch
import torch.distributed as dist
from shared import notes
from shared.problem import BATCH, EPOCHS, TRAIN, Net, evaluate, is_main
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import OneCycleLR
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
torch.manual_seed(0)
model = DistributedDataParallel(Net())
optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
sampler = DistributedSampler(TRAIN)
loader = DataLoader(TRAIN, BATCH, sampler=sampler)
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
if is_main():
    torch.save(model.module.state_dict(), "model.pt")
dist.destroy_process_group()
