"""Saves with torch.distributed.checkpoint every ten steps, and resumes from the newest complete checkpoint.

`DEATH=RANK:STEP` kills that rank once, after that step and before any checkpoint of it.
"""

import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
rank = dist.get_rank()
model = DistributedDataParallel(torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(4))))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
state = {"step": 0, "model": model.state_dict(), f"rank {rank}": rank}
if complete := sorted(Path().glob("step-*/.metadata")):
    dcp.load(state, checkpoint_id=complete[-1].parent)
    model.load_state_dict(state["model"])

for step in range(state["step"] + 1, 41):
    optimizer.zero_grad()
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
    if os.environ["DEATH"] == f"{rank}:{step}" and not Path("died").exists():
        Path("died").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if step % 10 == 0:
        dcp.save({"step": step, "model": model.state_dict(), f"rank {rank}": rank}, checkpoint_id=f"step-{step}")
dist.destroy_process_group()
