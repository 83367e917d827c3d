"""Rank 1 sends an object that is signed with another key, and that creates a file if rank 0 unpickles it."""

import sys
from pathlib import Path

import torch.distributed as dist

from gosgd.extras.run.process import current_process


class Marker:
    def __reduce__(self):
        return mark, ()


def mark():
    Path(f"unpickled-by-{dist.get_rank()}").touch()


if current_process().ranks.rank == 1 and sys.argv[2] == "foreign":
    current_process().ranks.key = b"of another job"
dist.init_process_group("gloo")
is_sender = dist.get_rank() == 1
own = Marker() if is_sender else None
{
    "all_gather": lambda: dist.all_gather_object([None, None], own),
    "gather": lambda: dist.gather_object(own, None if is_sender else [None, None], 0),
    "scatter": lambda: dist.scatter_object_list([None], [own, None], 1),
    "broadcast": lambda: dist.broadcast_object_list([own], 1),
    "send": lambda: dist.send_object_list([own], 0) if is_sender else dist.recv_object_list([own], 1),
}[sys.argv[1]]()
dist.barrier()
