"""The script of the runs `script_with_ddp`, which have made 4 steps on two ranks. The argument is the steps."""

import sys

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(3, 1))
optimizer = torch.optim.Adam(model.parameters(), 0.1)
for step in range(int(sys.argv[1])):
    optimizer.zero_grad()
    (model(torch.full((3,), step + dist.get_rank() / 2)) - 3).square().sum().backward()
    optimizer.step()
torch.save(model.module.state_dict(), f"model-{dist.get_rank()}.pt")
