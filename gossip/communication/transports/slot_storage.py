"""Message slots of the workers on one host: files in the job directory that all of them map."""

from __future__ import annotations

import itertools
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Any, ClassVar

import torch
from torch import Tensor

from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.membership.shm_directory import map_file
from gosgd.gossip.communication.transports.vector_layout import VectorSpec


def map_tensor(path: Path, elements: int, dtype: torch.dtype, create: bool = False, load: bool = True) -> Tensor:
    """A file as a tensor that shares its memory; see `map_file`.

    Raises:
        UserError: the file system has no room for a new file.
    """
    mapped: Any = map_file(path, elements * dtype.itemsize, create, load)
    return torch.frombuffer(mapped, dtype=dtype)


class SlotStorage(ABC):
    """Slots in one kind of memory; each takes one message.

    Args:
        me: this worker, which owns the slots that it adds.

    Attributes:
        count: slots of this worker.
    """

    suffix: ClassVar[str]

    def __init__(self, members: JobMembers, me: WorkerId, spec: VectorSpec) -> None:
        self._members, self._worker_id, self._spec = members, me, spec
        self._slots: dict[tuple[WorkerId, int], Tensor] = {}
        self.count = 0

    @abstractmethod
    def add(self) -> None:
        """Allocate one more slot; other workers see it complete or not at all.

        Raises:
            OSError, UserError: there is no memory for it.
        """

    def open(self, member: WorkerId, index: int) -> Tensor:
        """A worker's slot, mapped at its first use.

        Raises:
            OSError: its memory no longer exists.
        """
        key = (member, index)
        if key not in self._slots:
            self._slots[key] = self._map(self._file(member, index))
        return self._slots[key]

    def own(self) -> list[Tensor]:
        """This worker's slots."""
        return [self._slots[self._worker_id, index] for index in range(self.count)]

    def discard(self, member: WorkerId) -> None:
        """Remove the slots of a worker that has ended; a second call changes nothing."""
        # Listing the directory is slow in a large job. The reverse order leaves no gap if this process is killed.
        files = (self._file(member, index) for index in itertools.count())
        for path in reversed([*itertools.takewhile(Path.exists, files)]):
            path.unlink(missing_ok=True)
        for key in [key for key in [*self._slots] if key[0] == member]:  # another thread may be adding a slot
            self._unmap(self._slots.pop(key))

    def close(self) -> None:
        """Release the slots of other workers."""
        for (member, _), slot in self._slots.items():
            if member != self._worker_id:
                self._unmap(slot)
        self._slots.clear()

    def _file(self, member: WorkerId, index: int) -> Path:
        return self._members.file(member, f"{self.suffix}-{index}")

    @abstractmethod
    def _map(self, path: Path) -> Tensor:
        """Map another worker's slot."""

    def _unmap(self, slot: Tensor) -> None:  # noqa: B027 (host memory is released with its tensor)
        """Release another worker's slot."""


class HostSlots(SlotStorage):
    """Slots in shared host memory."""

    suffix = "slot"

    def add(self) -> None:
        """Allocate one more slot: its pages are reserved and touched."""
        path = self._file(self._worker_id, self.count)
        self._slots[self._worker_id, self.count] = map_tensor(
            path, self._spec.slot_size, self._spec.slot_dtype, create=True
        )
        self.count += 1

    def _map(self, path: Path) -> Tensor:
        return map_tensor(path, self._spec.slot_size, self._spec.slot_dtype)
