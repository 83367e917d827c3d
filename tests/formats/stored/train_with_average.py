"""The script of the run `script_stopped_in_operation`.

The argument is the step after which rank 0 stops the job and dies, while rank 1 waits in an all-reduce.
"""

import copy
import os
import signal
import sys
import time

import torch
import torch.distributed as dist
from torch import nn

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.set_default_dtype(torch.float64)
torch.manual_seed(rank)
model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Dropout(0.1), nn.Linear(3, 1)))
average = copy.deepcopy(model.module).requires_grad_(False)
optimizer = torch.optim.Adam(model.parameters(), 0.1)
history = []
for step in range(1, 13):
    inputs = torch.randn(8, 3)
    optimizer.zero_grad()
    loss = nn.functional.mse_loss(model(inputs), inputs.sum(1, keepdim=True))
    loss.backward()
    optimizer.step()
    for mean, weight in zip(average.parameters(), model.parameters(), strict=True):
        mean.lerp_(weight.detach(), 0.1)
    if (rank, step) == (0, int(sys.argv[1])):
        time.sleep(2)  # rank 1 reaches the all-reduce meanwhile
        os.kill(int(os.environ["LAUNCHER_PID"]), signal.SIGTERM)
        os.kill(os.getpid(), signal.SIGKILL)
    # Random numbers can hardly be compressed, so the results of the second step fill a segment of the journal.
    for size in [2000] * 5 if step == 2 else [1]:
        total = loss.item() * torch.rand(size)
        dist.all_reduce(total)
        history.append(total.sum().item())
if rank == 0:
    torch.save({"model": model.module.state_dict(), "average": average.state_dict(), "history": history}, "result.pt")
