"""Rank 0 saves the model after its last step, while the other rank has already left the training loop.

gosgd is patched to write the consensus slowly, and to fail if a rank connects to the same process group twice.
"""

import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

from gosgd.extras.run.collectives.roll_call import Team
from gosgd.extras.run.local_steps.meeting import ConsensusMeeting

write, connect = ConsensusMeeting.write, Team.connect


def write_slowly(*arguments):
    time.sleep(0.5)
    write(*arguments)


def connect_once(team, *arguments):
    Path(f"connected-{team.name}-{os.environ['RANK']}").touch(exist_ok=False)
    connect(team, *arguments)


ConsensusMeeting.write, Team.connect = write_slowly, connect_once
dist.init_process_group("gloo")
model = nn.parallel.DistributedDataParallel(nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
samples = torch.ones(40, 2)
for step, batch in enumerate(DataLoader(samples, sampler=DistributedSampler(samples))):
    optimizer.zero_grad()
    model(batch).sum().backward()
    optimizer.step()
    if step == 9 and dist.get_rank() == 0:
        torch.save(model.state_dict(), "model.pt")
    if step == 9:
        break
dist.destroy_process_group()
