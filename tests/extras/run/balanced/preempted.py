"""Is preempted in step 5 and resumes from its own checkpoint. The argument selects `torch` or `pickle` to save it."""

import os
import pickle
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.tensorboard import SummaryWriter

save, load = {"torch": (torch.save, torch.load), "pickle": (pickle.dump, pickle.load)}[sys.argv[1]]
dist.init_process_group("gloo")
received, checkpoint, first = [], Path("saved"), 0
signal.signal(signal.SIGTERM, lambda number, frame: received.append(number))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), 0.05)
if checkpoint.exists():
    with checkpoint.open("rb") as file:
        first, state = load(file)
    model.load_state_dict(state)
writer = SummaryWriter(f"events-{dist.get_rank()}")
for step in range(first, 16):
    optimizer.zero_grad()
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
    writer.add_scalar("step", step, step - first)  # some scripts do not restore their logger's counter
    if dist.get_rank() == 0:
        print(f"<{step}>")
        with Path("log.txt").open("a") as log:
            print(step, file=log)
    if step == 5:
        if dist.get_rank() == 0:
            with checkpoint.open("wb") as file:
                save((step + 1, model.state_dict()), file)
            os.kill(int(os.environ["GOSGD_SUPERVISOR"]), signal.SIGTERM)
        while not received:
            time.sleep(0.01)
        break
writer.close()
