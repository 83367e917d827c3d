"""Single-host transport based on memory-mapped files."""

import contextlib
import logging
import math
import threading

from torch import Tensor

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import ON_GPU, SLOT_INDEX_MASK, ControlBlock
from gosgd.gossip.communication.membership.host_members import JobMembers, map_uint64_array
from gosgd.gossip.communication.membership.liveness_locks import lock, unlock
from gosgd.gossip.communication.membership.member import State, WorkerId
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.membership.status import ModelIdentity
from gosgd.gossip.communication.transports.base import SlotLostError, Transport
from gosgd.gossip.communication.transports.cuda_ipc import CudaIpc
from gosgd.gossip.communication.transports.gpu_memory import GpuSlots
from gosgd.gossip.communication.transports.slot_storage import HostSlots, SlotStorage, map_tensor
from gosgd.gossip.communication.transports.vector_layout import VectorSpec
from gosgd.utils import byte_sizes
from gosgd.utils.atomic_files import write_shm_text
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")
_NOTABLE_EXCESS_BYTES = 50 * 10**6
"""Unplanned message buffers cause a warning once they exceed one copy of the weights by this much."""


class SharedMemory(JobMembers, Transport):
    """Keeps a worker's status, message buffers and weight snapshot in shared memory, and maps its local peers' too.

    Messages are stored in GPU memory if peer access works between all local workers, and in host memory otherwise.

    Args:
        generation: lowest restart count to try for this process's id. It is incremented until the id is unused.
        ipc: allocates shareable GPU memory. If None, messages use host memory.

    Raises:
        UserError: the rank is out of range or already in use, or shared memory is too small.
    """

    def __init__(
        self, directory: ShmDirectory, rank: int, spec: VectorSpec, generation: int = 0, ipc: CudaIpc | None = None
    ) -> None:
        super().__init__(directory, spec.blocks)
        if not 0 <= rank < self.capacity:
            raise UserError(
                f"got rank {rank}, expected 0 to {self.capacity - 1}, because the job's worker limit is"
                f" {self.capacity}; increase run.max_workers"
            )
        self.spec = spec
        self.reaches_all = self._partition_ids is None
        self.me = self._claim_rank(rank, generation)
        self._host_slots = HostSlots(self, self.me, spec)
        self._gpu = None if ipc is None else GpuSlots(self, self.me, spec, ipc, self._stop_reading_gpu)
        self._allocator_thread: threading.Thread | None = None
        self._allocation_lock = threading.Lock()  # both the training thread and the network thread allocate buffers
        self._full_storages: set[SlotStorage] = set()
        self._note_cache: dict[int, tuple[tuple[int, int], str]] = {}
        try:
            control_words = map_uint64_array(self.file(self.me, "words"), self._word_count, create=True)
            self.words: ControlBlock = control_words
            self._words[self.me] = control_words
            self.status.set_reads_gpu(self._gpu is not None and self._gpu.start())
            if not self.status.reads_gpu:
                self.reserve()
        except ValueError:
            self.close()
            raise
        self.status.become_starting(ModelIdentity(spec.dimension, spec.fingerprint))

    def _stop_reading_gpu(self) -> None:
        self.status.set_reads_gpu(False)

    @property
    def in_gpu_memory(self) -> bool:
        return self._gpu is not None and self._gpu.count > 0

    @property
    def _storage(self) -> SlotStorage:
        return self._gpu if self._gpu is not None and self._gpu.count else self._host_slots

    def leave_room(self, elements: int) -> None:
        if self._gpu is not None:
            self._gpu.spare_numel = elements

    def reserve(self) -> None:
        if self._gpu is not None:
            self._gpu.receive_offers()
        if not (self._storage.count or self.postpones_slots):
            self._allocate_first_slots()

    def _allocate_first_slots(self) -> None:
        if self._gpu is not None:
            self._reserve_gpu_slots(self._gpu)
        while self._storage.count < self.spec.slots and self._storage is self._host_slots:
            self._host_slots.add()

    def _reserve_gpu_slots(self, gpu: GpuSlots) -> None:
        if all(self.status_of(worker_id).reads_gpu for worker_id in self._live_workers()):
            gpu.reserve(self.spec.slots)

    def _reads_gpu(self, receiver: WorkerId) -> bool:
        """Return whether neither worker has failed to read GPU memory. Often, only one of them has tried."""
        return self.status.reads_gpu and self.status_of(receiver).reads_gpu

    def _live_workers(self) -> list[WorkerId]:
        return [self.me, *(worker_id for worker_id in self.members() if not self.dead(worker_id))]

    def appear(self) -> None:
        self._fence()
        self.board[self.me.rank] = self.me.generation + 1

    def _claim_rank(self, rank: int, generation: int) -> WorkerId:
        while True:
            worker_id = WorkerId(rank, generation)
            try:
                lock(self.file(worker_id, "lock"))
                return worker_id
            except FileExistsError:
                if not self.dead(worker_id):
                    raise UserError(
                        f"got rank {rank}, which a running process already uses; expected one process per rank, check"
                        " RANK"
                    ) from None
                generation += 1

    def reachable(self, member: WorkerId) -> bool:
        """Return False if a simulated network partition separates the peer from this worker."""
        partition_ids = self._partition_ids
        return partition_ids is None or partition_ids[member.rank] == partition_ids[self.me.rank]

    def check(self, member: WorkerId) -> None:
        peer_model = self.status_of(member).model
        model = ModelIdentity(self.spec.dimension, self.spec.fingerprint)
        if peer_model is not None and peer_model != model and not self.dead(member):
            raise UserError(
                f"got a different model on worker {member.rank} than on worker {self.me.rank} ({peer_model.dimension:,}"
                f" and {model.dimension:,} elements), expected the same model on every worker (names, shapes, dtype,"
                " frozen values), with the same `blocks` and `compress`"
            )

    def post_note(self, text: str) -> None:
        write_shm_text(self.directory.path / f"note-{self.me.rank}", text)
        self.status.add_note()

    def note_of(self, member: WorkerId) -> str:
        """Return the text that a rank last passed to `post_note`. The file is reread only after a new post."""
        version = member.generation, self.status_of(member).notes
        cached_version, text = self._note_cache.get(member.rank, (None, ""))
        if version != cached_version:
            with contextlib.suppress(FileNotFoundError):  # the worker has posted nothing, or the job has ended
                text = (self.directory.path / f"note-{member.rank}").read_text("utf-8")
            self._note_cache[member.rank] = version, text
        return text

    def map_slots(self, member: WorkerId) -> None:
        if self._gpu is not None:
            self._gpu.receive_offers()

    def slot_word(self, slot: int, exact: bool, receiver: WorkerId) -> int | None:
        """Encode a message's location, or return None while this receiver cannot reach a buffer."""
        word = self.spec.encode(slot, exact)
        if self._gpu is not None and slot < self._gpu.count and self._reads_gpu(receiver):
            return word | ON_GPU if self._gpu.offer(receiver, slot) else None
        if slot < self._host_slots.count:
            return word
        self._add_slots(self._host_slots, self.slots(), f"worker {receiver.rank} cannot read GPU memory")
        return None

    def slot(self, member: WorkerId, word: int) -> Tensor:
        """Return a worker's message buffer, shape [block_size]. `word` encodes the buffer's index, dtype and device.

        Raises:
            SlotLostError: this worker cannot read the sender's GPU memory.
        """
        index = word & SLOT_INDEX_MASK
        if not word & ON_GPU:
            return self.spec.decode(self._host_slots.open(member, index), word)
        if self._gpu is None:
            raise ValueError(f"got a message in GPU memory from worker {member.rank}, expected one in host memory")
        try:
            return self.spec.decode(self._gpu.open(member, index), word)
        except OSError as error:
            raise SlotLostError(str(error)) from error

    def slots(self) -> int:
        return self._storage.count

    def grow(self) -> None:
        if self.postpones_slots:
            self._allocate_first_slots()
            self.postpones_slots = False  # only now may the network thread add buffers
            return
        self._add_slots(self._storage, self.slots() + 1, f"all {self.slots()} message buffers hold unread messages")

    def _add_slots(self, storage: SlotStorage, count: int, reason: str, planned: bool = False) -> None:
        """Allocate message buffers in a thread, as reserving and prefaulting memory takes far longer than a step."""
        with self._allocation_lock:
            self._start_allocation(storage, count, reason, planned)

    def _start_allocation(self, storage: SlotStorage, count: int, reason: str, planned: bool) -> None:
        is_allocating = self._allocator_thread is not None and self._allocator_thread.is_alive()
        if storage in self._full_storages or is_allocating or self.postpones_slots:
            return

        def allocate_slots() -> None:
            try:
                while storage.count < count:
                    storage.add()
            except (UserError, OSError) as error:
                self._full_storages.add(storage)
                _log.warning(
                    "worker %d: cannot allocate another message buffer, so messages are skipped while all existing"
                    " buffers are in use: %s",
                    self.me.rank,
                    error,
                )

        spec = self.spec
        slot_bytes = spec.slot_size * spec.slot_dtype.itemsize
        excess_bytes = 0 if spec.slot_bytes or planned else (count - spec.blocks) * slot_bytes
        level = logging.WARNING if excess_bytes >= _NOTABLE_EXCESS_BYTES else logging.INFO
        added = byte_sizes.size((count - storage.count) * slot_bytes)
        _log.log(level, "worker %d: %s; allocating %s for more message buffers", self.me.rank, reason, added)
        self._allocator_thread = threading.Thread(target=allocate_slots, name="gosgd-slots", daemon=True)
        self._allocator_thread.start()
        if self.clock.simulated:
            self._allocator_thread.join()  # wait, so that simulated runs do not depend on thread timing

    def publication(self, member: WorkerId, create: bool = False) -> Tensor:
        """Map the ring buffer in which a worker shares its weights for evaluation, shape [blocks + 1, block_size].

        `create` also deletes the snapshots of the rank's previous processes. If this worker has no weights yet, the
        newest complete snapshot is kept, so that the job can recover even if all workers have failed.
        """
        if create:
            self._remove_old_snapshots(
                [worker_id for worker_id in self.workers_with_file(member.rank, "published") if worker_id < member]
            )
        shape = self.spec.blocks + 1, self.spec.block_size
        path = self.file(member, "published")
        # Readers skip prefaulting, because evaluation maps each file once per block and reads only that block.
        return map_tensor(path, math.prod(shape), self.spec.dtype, create, load=create).view(shape)

    def _remove_old_snapshots(self, old_ids: list[WorkerId]) -> None:
        fully_published_ids = [
            worker_id for worker_id in old_ids if self.open(worker_id)[control_block.PUBLISH_COUNT] >= self.spec.blocks
        ]
        if fully_published_ids and self.status.state < State.ACTIVE:
            old_ids.remove(fully_published_ids[-1])
        for member in old_ids:
            self.file(member, "published").unlink(missing_ok=True)

    def discard(self, member: WorkerId) -> None:
        """Delete a worker's message buffers. Existing mappings stay valid until they are released."""
        self._host_slots.discard(member)
        if self._gpu is not None:
            self._gpu.discard(member)

    def close(self) -> None:
        """Release all mappings and then the liveness lock, after which peers consider this worker to have exited."""
        if self._allocator_thread is not None:
            self._allocator_thread.join()
        self._host_slots.close()
        if self._gpu is not None:
            self._gpu.close()
        super().close()
        unlock(self.file(self.me, "lock"))
