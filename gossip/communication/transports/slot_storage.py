"""Storage for message buffers (slots), which the workers on a host share through memory-mapped files."""

import itertools
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.membership.shm_directory import map_file
from gosgd.gossip.communication.transports.vector_layout import VectorSpec


def map_tensor(path: Path, elements: int, dtype: torch.dtype, create: bool = False, load: bool = True) -> Tensor:
    """Memory-map a file as a 1-D tensor. See `map_file` for the arguments and errors."""
    mapped_file: Any = map_file(path, elements * dtype.itemsize, create, load)
    return torch.frombuffer(mapped_file, dtype=dtype)


class SlotStorage(ABC):
    """Message buffers in either host or GPU memory. This worker owns `count` slots, each holding one message.

    A buffer's memory stays valid as long as any process has a tensor of it.
    """

    def __init__(self, members: JobMembers, me: WorkerId, spec: VectorSpec) -> None:
        self._members, self._worker_id, self._spec = members, me, spec
        self._slots: dict[tuple[WorkerId, int], Tensor] = {}
        self.count = 0

    @abstractmethod
    def add(self) -> None:
        """Allocate one more message buffer. Peers never see a partially created buffer.

        Raises:
            OSError, UserError: there is not enough memory.
        """

    def _append(self, slot: Tensor) -> None:
        self._slots[self._worker_id, self.count] = slot
        self.count += 1

    @abstractmethod
    def open(self, member: WorkerId, index: int) -> Tensor:
        """Return a worker's message buffer, mapping it on first use. Raises `OSError` if that is impossible."""

    def own(self) -> list[Tensor]:
        """Return the message buffers that this worker has allocated."""
        return [self._slots[self._worker_id, index] for index in range(self.count)]

    def discard(self, worker_id: WorkerId) -> None:
        """Delete an exited worker's message buffers. This is idempotent."""
        for key in [key for key in [*self._slots] if key[0] == worker_id]:  # copy: another thread may add a slot
            del self._slots[key]

    def close(self) -> None:
        self._slots.clear()


class HostSlots(SlotStorage):
    """Message buffers in shared host memory."""

    def add(self) -> None:
        path = self._file(self._worker_id, self.count)
        self._append(map_tensor(path, self._spec.slot_size, self._spec.slot_dtype, create=True))

    def open(self, member: WorkerId, index: int) -> Tensor:
        key = (member, index)
        if key not in self._slots:
            self._slots[key] = map_tensor(self._file(member, index), self._spec.slot_size, self._spec.slot_dtype)
        return self._slots[key]

    def discard(self, worker_id: WorkerId) -> None:
        # Listing the directory is slow, so probe files 0, 1, ... until one is missing. Delete the highest index first,
        # so that this search still finds the remaining files after a crash.
        files = (self._file(worker_id, index) for index in itertools.count())
        for path in reversed([*itertools.takewhile(Path.exists, files)]):
            path.unlink(missing_ok=True)
        super().discard(worker_id)

    def _file(self, worker_id: WorkerId, index: int) -> Path:
        return self._members.file(worker_id, f"slot-{index}")
