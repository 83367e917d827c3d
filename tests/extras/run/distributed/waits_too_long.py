"""Rank 1 never arrives at a barrier."""

import time
from datetime import timedelta
from pathlib import Path

import torch.distributed as dist

dist.init_process_group("gloo")
group = dist.new_group(timeout=timedelta(hours=1))
group.set_timeout(timedelta(hours=2))
if dist.get_rank() == 1:
    time.sleep(3600)
try:
    dist.monitored_barrier(group, timedelta(seconds=0.2))
except RuntimeError as error:
    Path("error").write_text(str(error))
dist.barrier(timeout=timedelta(seconds=0.2))
