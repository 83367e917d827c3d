"""Message slots in GPU memory that the other workers of the host map.

For each slot the job directory has a private file with the handle by which others map it. Before GPU memory is used,
workers check that they read each other's data correctly: some machines map peer memory and return wrong data.
"""

from __future__ import annotations

import contextlib
import logging
from pathlib import Path

import torch
from torch import Tensor

from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.liveness_locks import is_held
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.transports.cuda_driver import DriverError
from gosgd.gossip.communication.transports.cuda_ipc import CudaIpc
from gosgd.gossip.communication.transports.slot_storage import SlotStorage
from gosgd.gossip.communication.transports.vector_layout import VectorSpec
from gosgd.utils.atomic_files import write_atomically

_log = logging.getLogger("gosgd")
_PATTERN = 1 << 19
"""Elements of the pattern: one block of 2 MiB, the unit in which the driver maps memory."""

_retired: list[tuple[Path, CudaIpc, list[Tensor]]] = []
"""Memory of closed transports, by job directory; it must not be freed while another worker maps it."""


class GpuSlots(SlotStorage):
    """Slots in the GPU memory of their workers.

    Args:
        ipc: shares memory of this worker's GPU.

    Attributes:
        spare: elements of the weights' type for which `reserve` leaves room.
    """

    suffix = "ipc"

    def __init__(self, members: JobMembers, me: WorkerId, spec: VectorSpec, ipc: CudaIpc) -> None:
        super().__init__(members, me, spec)
        self._ipc = ipc
        self._further: list[Tensor] = []
        self.spare = 0
        free_retired()

    def allocate(self, elements: int, dtype: torch.dtype) -> tuple[Tensor, bytes]:
        """Memory besides the slots, and the handle by which others map it.

        Raises:
            DriverError: there is no room for it.
        """
        vector, handle = self._ipc.make(elements, dtype)
        self._further.append(vector)
        return vector, handle

    def verify(self) -> bool:
        """Whether this worker reads correct data from the GPU memory of all workers that have appeared.

        Each worker writes a pattern before it reads those of the others. So of two workers that start at the same time
        at least one reads the other's.
        """
        try:
            pattern, handle = self.allocate(_PATTERN, torch.float32)
            expected = _pattern(self._worker_id).to(pattern.device)
            pattern.copy_(expected)
            written = torch.equal(pattern, expected)  # this also waits for the GPU
            own = self._members.file(self._worker_id, "pattern")
            self._publish(own, handle)
            return written and all(map(self._reads, sorted({*own.parent.glob("*.pattern")} - {own})))
        except DriverError as error:
            _log.warning(
                "worker %d: cannot share GPU memory with other workers (CUDA IPC), so messages go through host"
                " memory: %s",
                self._worker_id.rank,
                error,
            )
            return False

    def _reads(self, path: Path) -> bool:
        """Whether the pattern of another worker is read correctly; also True if that worker has ended."""
        rank, generation = path.stem.split("-")
        member, reason = WorkerId(int(rank), int(generation)), "the data read back differs from the data written"
        try:
            theirs = self._ipc.map(bytes.fromhex(path.read_text()), _PATTERN, torch.float32)
            correct = torch.equal(theirs, _pattern(member).to(theirs.device))
            self._ipc.unmap(theirs)
        except OSError as error:
            correct, reason = False, str(error)
        if correct or self._members.dead(member):
            return True
        _log.warning(
            "worker %d: cannot read the GPU memory of worker %d, messages go through host memory: %s",
            self._worker_id.rank,
            member.rank,
            reason,
        )
        return False

    def reserve(self, count: int) -> None:
        """Add `count` slots; the number is halved until there is room, if necessary down to 0."""
        try:
            placeholder = self._ipc.make(self.spare, self._spec.dtype)[0] if self.spare else None
        except DriverError as error:
            _log.warning(
                "worker %d: no room for message buffers in GPU memory, so messages go through host memory: %s",
                self._worker_id.rank,
                error,
            )
            return
        made: list[tuple[Tensor, bytes]] = []
        while len(made) < count:
            try:
                made.append(self._ipc.make(self._spec.block_size, self._spec.dtype))
            except DriverError as error:
                count //= 2
                _log.warning(
                    "worker %d: allocation failed, so at most %d message buffers are kept in GPU memory: %s",
                    self._worker_id.rank,
                    count,
                    error,
                )
                while len(made) > count:
                    self._ipc.free(made.pop()[0])
        if placeholder is not None:
            self._ipc.free(placeholder)
        for slot, handle in made:
            self._append(slot, handle)

    def add(self) -> None:
        """Allocate one more slot."""
        self._append(*self._ipc.make(self._spec.block_size, self._spec.dtype))

    def _append(self, slot: Tensor, handle: bytes) -> None:
        self._slots[self._worker_id, self.count] = slot
        self._publish(self._file(self._worker_id, self.count), handle)
        self.count += 1

    def map_all(self, member: WorkerId) -> None:
        """Map all slots of a worker now: a mapping outlives the worker, a handle does not."""
        for path in self._members.directory.path.glob(f"{member.rank}-{member.generation}.{self.suffix}-*"):
            with contextlib.suppress(OSError):  # a worker that has just ended
                self.open(member, int(path.name.rpartition("-")[2]))

    def _publish(self, path: Path, handle: bytes) -> None:
        write_atomically(path, lambda draft: draft.write_text(handle.hex()), flush=False)

    def _map(self, path: Path) -> Tensor:
        return self._ipc.map(bytes.fromhex(path.read_text()), self._spec.block_size, self._spec.dtype)

    def _unmap(self, slot: Tensor) -> None:
        with contextlib.suppress(DriverError):  # the context may be gone at the end of the process
            self._ipc.unmap(slot)

    def close(self) -> None:
        """Release the slots of other workers; this worker's memory is freed when no process can map it any more."""
        own = self.own()
        super().close()
        _retired.append((self._members.directory.path, self._ipc, [*own, *self._further]))


def free_retired() -> None:
    """Free the GPU memory of closed transports whose jobs have no living worker."""
    closed = [*_retired]
    _retired.clear()
    for directory, ipc, memory in closed:
        if any(map(is_held, directory.glob("[0-9]*-*.lock"))):
            _retired.append((directory, ipc, memory))
        else:
            for vector in memory:
                ipc.free(vector)


def _pattern(member: WorkerId) -> Tensor:
    """Numbers that float32 represents exactly, different for every member."""
    return ((torch.arange(_PATTERN, device="cpu") * 40503 + 97 * member.rank + member.generation) % 65521).float()
