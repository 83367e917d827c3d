"""Exchanges objects in every step, and stops its job once in the middle, as a preemption would."""

import json
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
rank, seen = dist.get_rank(), []
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
is_first_job = not Path("stopped").exists()
for step in range(30):
    model(torch.ones(1, 1)).sum().backward()
    optimizer.step()
    dist.all_gather_object(gathered := [None, None], f"{rank}/{step}")
    dist.broadcast_object_list(broadcast := [[rank, step]], 1)
    seen.append([*gathered, *broadcast])
    if is_first_job and step >= 10:
        if rank == 0 and step == 10:
            Path("stopped").touch()
            os.kill(int(os.environ["GOSGD_SUPERVISOR"]), signal.SIGTERM)
        time.sleep(1)
Path(f"seen-{rank}.json").write_text(json.dumps(seen))
dist.destroy_process_group()
