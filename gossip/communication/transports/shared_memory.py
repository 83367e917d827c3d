"""Transport between the workers of one host, through files that all of them map."""

from __future__ import annotations

import contextlib
import logging
import math
import threading

from torch import Tensor

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import ON_GPU, SLOT_INDEX, ControlBlock
from gosgd.gossip.communication.membership.host_members import JobMembers, map_words
from gosgd.gossip.communication.membership.liveness_locks import lock, unlock
from gosgd.gossip.communication.membership.member import State, WorkerId
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.membership.status import ModelIdentity
from gosgd.gossip.communication.transports.base import SlotLostError, Transport
from gosgd.gossip.communication.transports.cuda_ipc import CudaIpc
from gosgd.gossip.communication.transports.gpu_memory import GpuSlots, free_retired
from gosgd.gossip.communication.transports.slot_storage import HostSlots, SlotStorage, map_tensor
from gosgd.gossip.communication.transports.vector_layout import VectorSpec
from gosgd.utils.atomic_files import write_text_in_job
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")


class SharedMemory(JobMembers, Transport):
    """Control words, slots and published snapshots of one worker, and access to those of the others.

    Messages lie in GPU memory if every worker of the host reads every other's correctly, otherwise in host memory.

    Args:
        rank: of this worker; the process becomes the rank's next generation.
        generation: lowest generation that this process may become.
        ipc: shares memory of this worker's GPU; None keeps messages in host memory.

    Raises:
        UserError: the rank does not exist or a living process has it, or shared memory is too small.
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
        self.reaches_all = self._sides is None
        self.me = self._claim(rank, generation)
        self._host = HostSlots(self, self.me, spec)
        self._gpu = GpuSlots(self, self.me, spec, ipc) if ipc is not None else None
        self._background: threading.Thread | None = None
        self._adding = threading.Lock()  # the network thread of `MultiHost` adds slots, too
        self._exhausted: set[SlotStorage] = set()
        self._notes: dict[int, tuple[tuple[int, int], str]] = {}
        try:
            mapped = map_words(self.file(self.me, "words"), self._size, create=True)
            self.words: ControlBlock = mapped
            self._words[self.me] = mapped
            self.status.set_reads_gpu(self._gpu is not None and self._gpu.verify())
            if not self.status.reads_gpu:
                self.reserve()
        except ValueError:
            self.close()
            raise
        self.status.become_starting(ModelIdentity(spec.dimension, spec.fingerprint))

    @property
    def in_gpu_memory(self) -> bool:
        """Whether this worker's messages lie in GPU memory. The value is final when `reserve` has returned."""
        return self._storage is self._gpu

    @property
    def _storage(self) -> SlotStorage:
        return self._gpu if self._gpu is not None and self._gpu.count else self._host

    def leave_room(self, elements: int) -> None:
        """Let `reserve` leave GPU memory for this many elements of the weights' type."""
        if self._gpu is not None:
            self._gpu.spare = elements

    def reserve(self) -> None:
        """Allocate this worker's slots if it has none; founders call this when all others have appeared."""
        if self._storage.count:
            return
        if self._gpu is not None and all(self.status_of(one).reads_gpu for one in self._living()):
            self._gpu.reserve(self.spec.slots)
        while self._storage.count < self.spec.slots and self._storage is self._host:
            self._host.add()

    def _living(self) -> list[WorkerId]:
        return [self.me, *(member for member in self.members() if not self.dead(member))]

    def appear(self) -> None:
        """Make this member visible to the others; its control words must be complete."""
        self._fence()
        self.board[self.me.rank] = self.me.generation + 1

    def _claim(self, rank: int, generation: int) -> WorkerId:
        while True:
            member = WorkerId(rank, generation)
            try:
                lock(self.file(member, "lock"))
                return member
            except FileExistsError:
                if not self.dead(member):
                    raise UserError(
                        f"got rank {rank}, which a running process already uses; expected one process per rank, check"
                        " RANK"
                    ) from None
                generation += 1

    def reachable(self, member: WorkerId) -> bool:
        """Return whether no simulated partition lies between this worker and another; see `make_partition`."""
        sides = self._sides
        return sides is None or sides[member.rank] == sides[self.me.rank]

    def check(self, member: WorkerId) -> None:
        """Check that a living member runs the same model.

        Raises:
            UserError: the models differ.
        """
        theirs = self.status_of(member).model
        ours = ModelIdentity(self.spec.dimension, self.spec.fingerprint)
        if theirs is not None and theirs != ours and not self.dead(member):
            raise UserError(
                f"got a different model on worker {member.rank} than on worker {self.me.rank} ({theirs.dimension:,}"
                f" and {ours.dimension:,} elements), expected the same model on every worker (names, shapes, dtype,"
                " frozen values)"
            )

    def post_note(self, text: str) -> None:
        """Replace the note of this member, and that of its predecessor."""
        write_text_in_job(self.directory.path / f"note-{self.me.rank}", text)
        self.status.add_note()

    def note_of(self, member: WorkerId) -> str:
        """Return the newest note of a member or of its successor, or an empty text. An unchanged one is not read."""
        edition = member.generation, self.status_of(member).notes
        known, text = self._notes.get(member.rank, (None, ""))
        if edition != known:
            with contextlib.suppress(FileNotFoundError):  # it has posted none, or the job has ended
                text = (self.directory.path / f"note-{member.rank}").read_text()
            self._notes[member.rank] = edition, text
        return text

    def map_slots(self, member: WorkerId) -> None:
        """Map a new worker's GPU memory before its first message arrives."""
        if self._gpu is not None:
            self._gpu.map_all(member)

    def slot_word(self, slot: int, exact: bool, receiver: WorkerId) -> int | None:
        """Return the SLOT word for a message, or None while memory that the receiver can read is being allocated."""
        word = self.spec.encode(slot, exact)
        if self._storage is self._gpu and self.status_of(receiver).reads_gpu:
            return word | ON_GPU
        if slot < self._host.count:
            return word
        self._add_slots(self._host, self.slots(), f"worker {receiver.rank} cannot read GPU memory")
        return None

    def slot(self, member: WorkerId, word: int) -> Tensor:
        """Return the message [block_size] that a SLOT word describes.

        Raises:
            SlotLostError: it was in GPU memory that had not been mapped before its owner ended.
        """
        index = word & SLOT_INDEX
        if not word & ON_GPU:
            return self.spec.decode(self._host.open(member, index), word)
        if self._gpu is None:
            raise ValueError(f"got a message in GPU memory from worker {member.rank}, expected one in host memory")
        try:
            return self.spec.decode(self._gpu.open(member, index), word)
        except OSError as error:
            raise SlotLostError(str(error)) from error

    def slots(self) -> int:
        """Return the number of slots of this member."""
        return self._storage.count

    def grow(self) -> None:
        """Add a slot in the background."""
        self._add_slots(self._storage, self.slots() + 1, f"all {self.slots()} message buffers hold unread messages")

    def _add_slots(self, storage: SlotStorage, count: int, reason: str, planned: bool = False) -> None:
        """Add slots in the background: reserving and touching memory takes far longer than a step."""
        with self._adding:
            self._begin_adding(storage, count, reason, planned)

    def _begin_adding(self, storage: SlotStorage, count: int, reason: str, planned: bool) -> None:
        if storage in self._exhausted or (self._background is not None and self._background.is_alive()):
            return

        def add() -> None:
            try:
                while storage.count < count:
                    storage.add()
            except (UserError, OSError) as error:
                self._exhausted.add(storage)
                _log.warning(
                    "worker %d: cannot allocate another message buffer, so messages are skipped while all existing"
                    " buffers are in use: %s",
                    self.me.rank,
                    error,
                )

        spec = self.spec
        megabytes = (count - storage.count) * spec.slot_size * spec.slot_dtype.itemsize >> 20
        above_one_copy = count > spec.blocks and not spec.slot_bytes
        level = logging.WARNING if above_one_copy and not planned else logging.INFO
        _log.log(level, "worker %d: %s; allocating %d MB for more message buffers", self.me.rank, reason, megabytes)
        self._background = threading.Thread(target=add, name="gosgd-slots", daemon=True)
        self._background.start()
        if self.clock.simulated:  # which pushes are skipped must not depend on the speed of a thread
            self._background.join()

    def publication(self, member: WorkerId, create: bool = False) -> Tensor:
        """Return the memory for the blocks that a member has published last, with shape [blocks + 1, block_size].

        When a member creates its own, those of its predecessors are removed. The newest complete one stays if this
        member has no weights yet: a job whose workers have all died continues from it.
        """
        if create:
            self._remove_publications([one for one in self.members_with_file(member.rank, "published") if one < member])
        shape = self.spec.blocks + 1, self.spec.block_size
        path = self.file(member, "published")
        # An evaluation maps the file of every worker once for each block, and reads only this block.
        return map_tensor(path, math.prod(shape), self.spec.dtype, create, load=create).view(shape)

    def _remove_publications(self, outdated: list[WorkerId]) -> None:
        complete = [one for one in outdated if self.open(one)[control_block.PUBLISHED] >= self.spec.blocks]
        if complete and self.status.state < State.ACTIVE:
            outdated.remove(complete[-1])
        for member in outdated:
            self.file(member, "published").unlink(missing_ok=True)

    def discard(self, member: WorkerId) -> None:
        """Remove a member's slots; mappings that are in use stay valid until they are released."""
        self._host.discard(member)
        if self._gpu is not None:
            self._gpu.discard(member)

    def close(self) -> None:
        """Release all mappings, then the lock; after that this member counts as ended."""
        if self._background is not None:
            self._background.join()
        self._host.close()
        if self._gpu is not None:
            self._gpu.close()
        super().close()
        unlock(self.file(self.me, "lock"))
        free_retired()
