"""Unmodified torch process groups, for scripts that run as under torchrun. They do not survive a worker failure."""

import contextlib
import os
import pickle
import weakref
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore, TCPStore

from gosgd.extras.run.collectives.call import CPU
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.gossip.communication.network import bind_nccl, serve_store
from gosgd.gossip.methods.balanced_sync.communicator import create_nccl_backend


def can_use_nccl() -> bool:
    """Return whether NCCL is usable. torch's default build reports it as available even on a host without GPUs."""
    return dist.is_nccl_available() and torch.cuda.device_count() > 0


def plain_group(
    ranks: Ranks,
    name: str,
    members: Sequence[int],
    timeout_s: float,
    uses_gpus: bool,
    options: Any,
    device_id: torch.device | None = None,
) -> dist.ProcessGroup:
    """Create a process group as `new_group` would. All members must call this together.

    `options` are the script's `pg_options`. As in torch, `device_id` defaults to the GPU of `LOCAL_RANK`.
    """
    rank, size, timeout = members.index(ranks.rank), len(members), timedelta(seconds=timeout_s)
    if rank == 0:
        store = serve_store(ranks.address, timeout=timeout, wait_for_workers=False)
        ranks.board.put(name, pickle.dumps((ranks.address, store.port)))
    else:
        ranks.wait(lambda: ranks.board.has(name))
        host, port = pickle.loads(ranks.board.get(name) or b"")
        store = TCPStore(host, port, timeout=timeout)
    kinds = dist.ProcessGroup.BackendType
    group = dist.ProcessGroup(store, rank, size)
    gloo: Any = dist.ProcessGroupGloo
    gloo_options = gloo._Options()
    gloo_options._timeout, gloo_options._devices = timeout, [gloo.create_device(hostname=ranks.address)]
    backend = gloo(PrefixStore("gloo", store), rank, size, gloo_options)
    group._set_default_backend(kinds.GLOO)
    group._register_backend(CPU, kinds.GLOO, backend)
    if uses_gpus and can_use_nccl():
        bind_nccl(ranks.address)
        nccl: Any = dist.ProcessGroupNCCL
        nccl_options = options if isinstance(options, nccl.Options) else nccl.Options()
        nccl_options._timeout = timeout
        local_rank = int(os.environ.get("LOCAL_RANK", ranks.rank))
        gpu = device_id or torch.device("cuda", local_rank % torch.cuda.device_count())
        backend = create_nccl_backend(PrefixStore("nccl", store), rank, size, nccl_options, gpu)
        group._register_backend(torch.device("cuda"), kinds.NCCL, backend)
        if getattr(nccl_options, "lazy_init", False):  # registering has bound it to the GPU with the index `rank`
            backend.bound_device_id = gpu
    else:
        group._register_backend(torch.device("cuda"), kinds.GLOO, backend)
    # launch/diagnosis reads the group's name and members from the flight recorder.
    group._set_group_name(name)  # type: ignore[arg-type, unused-ignore]
    group._set_group_desc(str(list(members)))
    with contextlib.suppress(AttributeError, TypeError):  # up to torch 2.14, the backends record without this hook
        c10d: Any = dist.distributed_c10d
        weakref.finalize(group, c10d.FlightRecorderHook.attach(group, list(members)).remove)
    return group
