"""DataLoader workers read a data set that changes every epoch. With `--persistent`, they never see the change."""

import sys

import torch
import torch.distributed as dist
from shared import notes
from shared.problem import BATCH, EPOCHS, Net, evaluate, is_main
from shared.samples import ChangingRows
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
torch.manual_seed(0)
model = DistributedDataParallel(Net())
optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
data = ChangingRows()
sampler = DistributedSampler(data)
loader = DataLoader(
    data,
    BATCH,
    sampler=sampler,
    num_workers=1,
    multiprocessing_context="fork",
    persistent_workers="--persistent" in sys.argv,
)

for epoch in range(EPOCHS):
    sampler.set_epoch(epoch)
    data.epoch = epoch
    for rows, x, y in loader:
        notes.batch(epoch, rows, optimizer)
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()

notes.metric("model.pt", evaluate(model))
notes.end(model, optimizer)
if is_main():
    torch.save(model.module.state_dict(), "model.pt")
dist.destroy_process_group()
