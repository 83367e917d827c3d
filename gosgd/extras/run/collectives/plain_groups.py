"""Groups that are torch's own in every respect, for a script that runs as under torchrun. They survive no death."""

from __future__ import annotations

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
from gosgd.gossip.methods.balanced_sync.communicator import create_nccl_backend


def can_use_nccl() -> bool:
    """Return whether NCCL can run. The default build of torch has it even on a host without GPUs."""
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
    """Connect the members of a group as `new_group` does. All of them call this together.

    Args:
        options: the script's `pg_options`, or None.
        device_id: as given to `init_process_group`. The default is torch's: the GPU of `LOCAL_RANK`.
    """
    rank, size, timeout = members.index(ranks.rank), len(members), timedelta(seconds=timeout_s)
    if rank == 0:
        store = TCPStore(ranks.address, 0, is_master=True, timeout=timeout, wait_for_workers=False)
        ranks.board.put(name, pickle.dumps((ranks.address, store.port)))
    else:
        ranks.wait(lambda: ranks.board.has(name))
        host, port = pickle.loads(ranks.board.get(name) or b"")
        store = TCPStore(host, port, timeout=timeout)
    kinds = dist.ProcessGroup.BackendType
    whole = dist.ProcessGroup(store, rank, size)
    gloo: Any = dist.ProcessGroupGloo
    of_gloo = gloo._Options()
    of_gloo._timeout, of_gloo._devices = timeout, [gloo.create_device(hostname=ranks.address)]
    backend = gloo(PrefixStore("gloo", store), rank, size, of_gloo)
    whole._set_default_backend(kinds.GLOO)
    whole._register_backend(CPU, kinds.GLOO, backend)
    if uses_gpus and can_use_nccl():
        nccl: Any = dist.ProcessGroupNCCL
        of_nccl = options if isinstance(options, nccl.Options) else nccl.Options()
        of_nccl._timeout = timeout
        local_rank = int(os.environ.get("LOCAL_RANK", ranks.rank))
        gpu = device_id or torch.device("cuda", local_rank % torch.cuda.device_count())
        backend = create_nccl_backend(PrefixStore("nccl", store), rank, size, of_nccl, gpu)
        whole._register_backend(torch.device("cuda"), kinds.NCCL, backend)
    else:
        whole._register_backend(torch.device("cuda"), kinds.GLOO, backend)
    # launch/diagnosis reads the name and the members from the flight recorder.
    whole._set_group_name(name)  # type: ignore[arg-type, unused-ignore]
    whole._set_group_desc(str(list(members)))
    with contextlib.suppress(AttributeError, TypeError):  # up to torch 2.14, the backends record without this hook
        c10d: Any = dist.distributed_c10d
        weakref.finalize(whole, c10d.FlightRecorderHook.attach(whole, list(members)).remove)
    return whole
