"""The script of the runs `script_stopped*`. The argument is the step at which every rank gets a stop signal."""

import itertools
import json
import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

dist.init_process_group("gloo")
torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
x = torch.randn(128, 3)
data = TensorDataset(x, x.sum(1, keepdim=True))
loader = DataLoader(data, 8, sampler=DistributedSampler(data))
model = nn.parallel.DistributedDataParallel(nn.Linear(3, 1))
optimizer = torch.optim.Adam(model.parameters(), 0.1)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.98)
steps = itertools.count(1)


def stop_if_due():
    if next(steps) == int(sys.argv[1]):
        os.kill(os.getpid(), signal.SIGTERM)


evaluations = []
for epoch in range(4):
    loader.sampler.set_epoch(epoch)
    for inputs, targets in loader:
        stop_if_due()
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        scheduler.step()
    with torch.no_grad():
        evaluations.append(nn.functional.mse_loss(model.module(x), data.tensors[1]).item())
if dist.get_rank() == 0:
    torch.save(model.module.state_dict(), "model.pt")
    Path("evaluations.json").write_text(json.dumps(evaluations))
