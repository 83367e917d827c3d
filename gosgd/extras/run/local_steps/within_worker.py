"""Restricts DDP's gradient all-reduce to the processes of one worker, which is often a single process."""

import contextlib
import logging
import zlib
from collections.abc import Iterator
from typing import cast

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
    """Make DDP ignore all trainable parameters but the smallest, so it allocates no model-sized gradient buckets."""
    named = [(name, one) for name, one in module.named_parameters(remove_duplicate=False) if one.requires_grad]
    ignored = vars(module).get(IGNORED)
    smallest = min((one for name, one in named if name not in (ignored or ())), key=torch.numel, default=None)
    names = [name for name, one in named if one is not smallest]
    vars(module)[IGNORED] = [*(ignored or ()), *names, *(f".{name}" for name in names)]  # DDP looks up both forms
    try:
        yield
    finally:
        del vars(module)[IGNORED]
        vars(module).update({} if ignored is None else {IGNORED: ignored})


def group_of_worker(process: ScriptProcess, module: nn.Module) -> dist.ProcessGroup:
    """Create a process group of this worker's processes. It uses NCCL if each has its own GPU, and otherwise gloo."""
    group, rank = process.ranks.group, process.ranks.visible_rank
    if group.size == 1:
        return new_script_group([rank])
    device = next(module.parameters()).device
    backend, gpu = "gloo", None
    if device.type != "cpu":
        # Compare UUIDs rather than device indices, because a process may see only its own GPU, as under SLURM.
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
        own = cast(dist.ProcessGroup, dist.new_group(members, INTRA_WORKER_TIMEOUT, backend, device_id=gpu))
    finally:
        process.collectives.replaces_groups = replaces_groups
    group.process_group = own
    return own
