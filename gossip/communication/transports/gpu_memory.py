"""Message buffers (slots) in GPU memory, shared between the workers on a host with CUDA IPC.

Each slot's IPC handle is stored in a private file in the shared-memory directory. Workers first verify peer access with
a test pattern, because some machines map peer memory successfully but return wrong data.
"""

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
_TEST_PATTERN_NUMEL = 1 << 19
"""Size of the tensor that checks GPU peer access: 2 MiB of float32, the granularity at which the driver maps memory."""

_deferred_frees: list[tuple[Path, CudaIpc, list[Tensor]]] = []
"""GPU memory of closed transports. Freeing is deferred while other workers of the same job may have it mapped."""


class GpuSlots(SlotStorage):
    """Message buffers stored in the sender's GPU memory."""

    suffix = "ipc"

    def __init__(self, members: JobMembers, me: WorkerId, spec: VectorSpec, ipc: CudaIpc) -> None:
        super().__init__(members, me, spec)
        self._ipc = ipc
        self._extra_allocations: list[Tensor] = []
        self.spare_numel = 0  # number of weights that must still fit on the GPU after allocating the message buffers
        free_deferred_memory()

    def allocate(self, elements: int, dtype: torch.dtype) -> tuple[Tensor, bytes]:
        """Allocate an extra shareable tensor and return it with its IPC handle. Raises `DriverError` on OOM."""
        vector, handle = self._ipc.make(elements, dtype)
        self._extra_allocations.append(vector)
        return vector, handle

    def verify(self) -> bool:
        """Return whether this worker can correctly read the GPU memory of all local workers started so far.

        Each worker writes its test pattern before reading its peers' patterns. So if two workers start concurrently,
        at least one of them checks the other.
        """
        try:
            pattern, handle = self.allocate(_TEST_PATTERN_NUMEL, torch.float32)
            expected = _test_pattern(self._worker_id).to(pattern.device)
            pattern.copy_(expected)
            is_written = torch.equal(pattern, expected)  # also synchronizes, before peers can read the pattern
            pattern_file = self._members.file(self._worker_id, "pattern")
            self._write_handle(pattern_file, handle)
            return is_written and all(
                map(self._verify_peer, sorted({*pattern_file.parent.glob("*.pattern")} - {pattern_file}))
            )
        except DriverError as error:
            _log.warning(
                "worker %d: cannot share GPU memory with other workers (CUDA IPC), so messages go through host"
                " memory: %s",
                self._worker_id.rank,
                error,
            )
            return False

    def _verify_peer(self, path: Path) -> bool:
        """Return whether a peer's test pattern reads back correctly. Errors are ignored if the peer has exited."""
        rank, generation = path.stem.split("-")
        worker_id, reason = WorkerId(int(rank), int(generation)), "the data read back differs from the data written"
        try:
            peer_pattern = self._ipc.map(bytes.fromhex(path.read_text()), _TEST_PATTERN_NUMEL, torch.float32)
            is_correct = torch.equal(peer_pattern, _test_pattern(worker_id).to(peer_pattern.device))
            self._ipc.unmap(peer_pattern)
        except OSError as error:
            is_correct, reason = False, str(error)
        if is_correct or self._members.dead(worker_id):
            return True
        _log.warning(
            "worker %d: cannot read the GPU memory of worker %d, messages go through host memory: %s",
            self._worker_id.rank,
            worker_id.rank,
            reason,
        )
        return False

    def reserve(self, count: int) -> None:
        """Allocate `count` message buffers. On out-of-memory errors, halve the count until they fit, possibly to 0."""
        try:
            headroom = self._ipc.make(self.spare_numel, self._spec.dtype)[0] if self.spare_numel else None
        except DriverError as error:
            _log.warning(
                "worker %d: no room for message buffers in GPU memory, so messages go through host memory: %s",
                self._worker_id.rank,
                error,
            )
            return
        allocations: list[tuple[Tensor, bytes]] = []
        while len(allocations) < count:
            try:
                allocations.append(self._ipc.make(self._spec.block_size, self._spec.dtype))
            except DriverError as error:
                count //= 2
                _log.warning(
                    "worker %d: allocation failed, so at most %d message buffers are kept in GPU memory: %s",
                    self._worker_id.rank,
                    count,
                    error,
                )
                while len(allocations) > count:
                    self._ipc.free(allocations.pop()[0])
        if headroom is not None:
            self._ipc.free(headroom)
        for slot, handle in allocations:
            self._append_slot(slot, handle)

    def add(self) -> None:
        self._append_slot(*self._ipc.make(self._spec.block_size, self._spec.dtype))

    def _append_slot(self, slot: Tensor, handle: bytes) -> None:
        self._slots[self._worker_id, self.count] = slot
        self._write_handle(self._file(self._worker_id, self.count), handle)
        self.count += 1

    def open(self, member: WorkerId, index: int) -> Tensor:
        if (member, index) not in self._slots:  # the peer has allocated buffers since it was discovered
            self.map_all(member)
        return super().open(member, index)

    def map_all(self, worker_id: WorkerId) -> None:
        """Map all of a peer's buffers now, because a mapping survives the peer's exit but an IPC handle does not."""
        for path in self._members.directory.path.glob(f"{worker_id.rank}-{worker_id.generation}.{self.suffix}-*"):
            with contextlib.suppress(OSError):  # the peer may have just exited
                super().open(worker_id, int(path.name.rpartition("-")[2]))

    def _write_handle(self, path: Path, handle: bytes) -> None:
        write_atomically(path, lambda temp_path: temp_path.write_text(handle.hex()), flush=False)

    def _map(self, path: Path) -> Tensor:
        return self._ipc.map(bytes.fromhex(path.read_text()), self._spec.block_size, self._spec.dtype)

    def _unmap(self, slot: Tensor) -> None:
        with contextlib.suppress(DriverError):  # the CUDA context may already be destroyed at exit
            self._ipc.unmap(slot)

    def close(self) -> None:
        """Unmap the peers' message buffers. This worker's buffers are freed later, once no process can map them."""
        local_slots = self.own()
        super().close()
        _deferred_frees.append((self._members.directory.path, self._ipc, [*local_slots, *self._extra_allocations]))


def free_deferred_memory() -> None:
    """Free the GPU memory of closed transports whose jobs have no live workers left."""
    pending_frees = [*_deferred_frees]
    _deferred_frees.clear()
    for directory, ipc, tensors in pending_frees:
        if any(map(is_held, directory.glob("[0-9]*-*.lock"))):
            _deferred_frees.append((directory, ipc, tensors))
        else:
            for vector in tensors:
                ipc.free(vector)


def _test_pattern(worker_id: WorkerId) -> Tensor:
    """Return a worker-specific test pattern of integers that float32 represents exactly."""
    return (
        (torch.arange(_TEST_PATTERN_NUMEL, device="cpu") * 40503 + 97 * worker_id.rank + worker_id.generation) % 65521
    ).float()
