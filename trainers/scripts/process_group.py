"""torch.distributed in a script whose workers do not wait for each other.

Gossip workers are at different steps, and a restarted one could not enter the process group of the others. A stand-in
for the group tells a script its rank, and explains why collective operations fail.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

import torch.distributed as dist
from torch._C._distributed_c10d import HashStore
from torch.distributed import distributed_c10d
from torch.utils.data import DataLoader
from torch.utils.data.dataloader import _BaseDataLoaderIter

from gosgd.configs.support.errors import UserError
from gosgd.configs.support.patches import patch

_BACKEND = "gosgd"
_COLLECTIVES = {
    "all_reduce": ("allreduce", "allreduce_coalesced"),
    "all_gather": ("allgather", "_allgather_base", "all_gather_single", "allgather_into_tensor_coalesced"),
    "all_to_all": ("alltoall", "alltoall_base", "all_to_all_single"),
    "reduce_scatter": ("reduce_scatter", "_reduce_scatter_base", "reduce_scatter_single"),
    **{name: (name,) for name in ("broadcast", "gather", "scatter", "reduce", "send", "recv")},
}
"""Methods of a process group, by the function of torch.distributed that calls them."""
_REMEDY = "remove it or use this worker's own value; for results of all, evaluate the consensus model on one worker"


def refuse(operation: str, *arguments: Any, **options: Any) -> NoReturn:
    """Raise the `UserError` that explains why an operation of torch.distributed is not available."""
    raise UserError(
        f"got a call of torch.distributed.{operation}, expected no collective operation: gossip workers are at"
        f" different steps and never wait for each other; {_REMEDY}"
    )


class StandInGroup(dist.ProcessGroup):
    """Process group that knows rank and size, and communicates with no other process.

    Args:
        size: number of workers.
        barrier: is called for a barrier. By default a barrier is refused like the other collective operations.

    Attributes:
        own_rank: the rank that the script sees.
    """

    def __init__(self, rank: int, size: int, barrier: Callable[[], None] | None = None) -> None:
        super().__init__(rank, size)  # type: ignore[call-arg, arg-type, unused-ignore]
        self.own_rank = rank
        self._barrier = barrier or functools.partial(refuse, "barrier")
        for operation, methods in _COLLECTIVES.items():
            for method in methods:
                setattr(self, method, functools.partial(refuse, operation))

    def rank(self) -> int:
        """Return the rank of this worker."""
        return self.own_rank

    def barrier(self, *arguments: Any, **options: Any) -> Any:
        """Pass a barrier."""
        self._barrier()

    def getBackendName(self) -> str:  # noqa: N802 (torch calls it)
        """Return the name of the backend."""
        return _BACKEND

    def register(self) -> None:
        """Make this the default group of torch.distributed."""
        dist.Backend.register_backend(_BACKEND, lambda *_: self, devices=["cpu"])  # type: ignore[no-untyped-call, unused-ignore]
        distributed_c10d.init_process_group(_BACKEND, store=HashStore(), rank=self.rank(), world_size=self.size())


class HiddenGroup:
    """Hides the default process group, so that libraries and metrics see a single process and wait for no other.

    `dist.is_initialized()` is False, except while a data set is read: it may divide itself by `dist.get_rank()`.

    Args:
        stand_in: answers the calls that the script makes nevertheless.
        is_divided: returns whether a data set should see the group.
    """

    def __init__(self, stand_in: StandInGroup, is_divided: Callable[[Any], bool] = lambda dataset: False) -> None:
        self.stand_in = stand_in
        self._group = dist.group.WORLD
        self._originals = (distributed_c10d._get_default_group, DataLoader.__iter__, _BaseDataLoaderIter.__next__)
        _, begin, next_batch = self._originals

        def begin_with_group(loader: DataLoader[Any]) -> Any:
            with self._shown(is_divided(loader.dataset)):  # loader processes are forked here, and keep what they see
                return begin(loader)

        def next_batch_with_group(iterator: _BaseDataLoaderIter) -> Any:
            with self._shown(is_divided(iterator._dataset)):
                return next_batch(iterator)

        self._replace(lambda: dist.group.WORLD or stand_in, begin_with_group, next_batch_with_group)
        dist.group.WORLD = None

    def end(self) -> None:
        """Make the group visible again."""
        self._replace(*self._originals)
        dist.group.WORLD = self._group

    @contextlib.contextmanager
    def _shown(self, shown: bool) -> Iterator[None]:
        before = dist.group.WORLD
        if shown and self.stand_in.size() > 1:
            dist.group.WORLD = self.stand_in
        try:
            yield
        finally:
            dist.group.WORLD = before

    @staticmethod
    def _replace(default_group: Any, begin: Any, next_batch: Any) -> None:
        patch("torch", distributed_c10d, _get_default_group=default_group)
        patch("torch", DataLoader, __iter__=begin)
        patch("torch", _BaseDataLoaderIter, __next__=next_batch)
