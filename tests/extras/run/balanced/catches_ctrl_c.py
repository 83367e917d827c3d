"""Sends SIGINT to its launcher, then evaluates and saves after the `KeyboardInterrupt`. With `plain` it omits DDP."""

import itertools
import os
import signal
import sys
import time

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
net = torch.nn.Linear(4, 4)
model = net if "plain" in sys.argv else torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), 0.05)
try:
    for step in itertools.count():
        optimizer.zero_grad()
        model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        if step < 4:
            dist.barrier()
        if step == 5 and dist.get_rank() == 0:
            os.kill(int(os.environ["GOSGD_SUPERVISOR"]), signal.SIGINT)
        time.sleep(0.02)
except KeyboardInterrupt:
    with torch.no_grad():
        dist.all_reduce(model.eval()(torch.ones(4)))
    torch.save(net.state_dict(), f"result-{dist.get_rank()}.pt")
dist.destroy_process_group()
