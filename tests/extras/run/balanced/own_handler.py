"""Sends its launcher the signal named by the first argument, and handles it. With `saves`, it exits after saving."""

import itertools
import os
import signal
import sys
import time

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
number, received = signal.Signals[sys.argv[1]], []
signal.signal(number, lambda number, frame: received.append(number))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), 0.05)
for step in itertools.count():
    optimizer.zero_grad()
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
    if step == 2:
        dist.barrier()  # with local steps, the other rank may not have started training yet
    if step == 3 and dist.get_rank() == 0:
        os.kill(int(os.environ["GOSGD_SUPERVISOR"]), number)
    while step == 3 and not received:
        time.sleep(0.01)
    if step == 6:
        dist.barrier()
        torch.save(received, f"result-{dist.get_rank()}.pt")
        if "saves" in sys.argv:
            break
    time.sleep(0.2 * (step > 6))
