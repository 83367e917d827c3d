"""Groups that are torch's own in every respect, for a script that runs as under torchrun. They survive no death."""

from __future__ import annotations

import pickle
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import PrefixStore, TCPStore

from gosgd.extras.run.collectives.call import CPU
from gosgd.extras.run.ranks.ranks import Ranks


def plain_group(
    ranks: Ranks, name: str, members: Sequence[int], timeout_s: float, uses_gpus: bool, options: Any
) -> dist.ProcessGroup:
    """Connect the members of a group as `new_group` does. All of them call this together.

    Args:
        options: the script's `pg_options`, or None.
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
    if uses_gpus and dist.is_nccl_available():
        nccl: Any = dist.ProcessGroupNCCL
        of_nccl = options if isinstance(options, nccl.Options) else nccl.Options()
        of_nccl._timeout = timeout
        whole._register_backend(torch.device("cuda"), kinds.NCCL, nccl(PrefixStore("nccl", store), rank, size, of_nccl))
    else:
        whole._register_backend(torch.device("cuda"), kinds.GLOO, backend)
    # launch/diagnosis reads the name and the members from the flight recorder.
    whole._set_group_name(name)  # type: ignore[arg-type, unused-ignore]
    whole._set_group_desc(str(list(members)))
    return whole
