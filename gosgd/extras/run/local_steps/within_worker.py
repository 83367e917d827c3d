"""Lets DDP average gradients among the processes of one worker, or not at all."""

from __future__ import annotations

import contextlib
import logging
import zlib
from collections.abc import Iterator

import torch
import torch.distributed as dist
from torch import nn

from gosgd.extras.run.collectives.script_group import new_script_group
from gosgd.extras.run.ddp_setup import IGNORED, all_gather_integers
from gosgd.extras.run.process import ScriptProcess
from gosgd.gossip.weights.sharded_replicas import INTRA_WORKER_TIMEOUT

_log = logging.getLogger("gosgd")


@contextlib.contextmanager
def without_buckets(module: nn.Module) -> Iterator[None]:
    """Hide all trained parameters but the smallest from DDP, which would allocate a copy of them for its all-reduce."""
    named = [(name, one) for name, one in module.named_parameters(remove_duplicate=False) if one.requires_grad]
    ignored = vars(module).get(IGNORED)
    smallest = min((one for name, one in named if name not in (ignored or ())), key=torch.numel, default=None)
    names = [name for name, one in named if one is not smallest]
    vars(module)[IGNORED] = [*(ignored or ()), *names, *(f".{name}" for name in names)]  # DDP has both spellings
    try:
        yield
    finally:
        del vars(module)[IGNORED]
        vars(module).update({} if ignored is None else {IGNORED: ignored})


def group_of_worker(process: ScriptProcess, module: nn.Module) -> dist.ProcessGroup:
    """Return a new group of the worker's processes: with NCCL if each has a GPU of its own, otherwise with gloo."""
    group, rank = process.ranks.group, process.ranks.visible_rank
    if group.size == 1:
        return new_script_group([rank])
    device = next(module.parameters()).device
    backend, gpu = "gloo", None
    if device.type != "cpu":
        # A process may see only its own GPU, as under SLURM.
        name = str(torch.cuda.get_device_properties(device).uuid if device.type == "cuda" else device)
        gpus = [number for (number,) in all_gather_integers([zlib.crc32(name.encode())])]
        if len(set(gpus[rank - group.index :][: group.size])) == group.size:
            backend, gpu = f"cpu:gloo,{device.type}:{dist.get_default_backend_for_device(device)}", device
        else:
            _log.warning(
                "processes of the same worker (--group-size) share a GPU, so they average their gradients with gloo"
                " instead of NCCL"
            )
    members = list(range(rank - group.index, rank - group.index + group.size))
    replaces_groups, process.collectives.replaces_groups = process.collectives.replaces_groups, False
    try:
        own: dist.ProcessGroup = dist.new_group(members, INTRA_WORKER_TIMEOUT, backend, device_id=gpu)
    finally:
        process.collectives.replaces_groups = replaces_groups
    group.process_group = own
    return own
