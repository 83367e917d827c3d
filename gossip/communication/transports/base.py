"""Interface between a worker and the memory that workers share.

A transport provides each worker's status array (control block), message buffers (slots) and weight snapshots, and
detects failures. `SharedMemory` implements it for one host, and `MultiHost` for several hosts.
"""

from abc import abstractmethod
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from gosgd.gossip.communication.clock import WALL_CLOCK, Clock
from gosgd.gossip.communication.deadline import Deadline
from gosgd.gossip.communication.membership.control_block import ControlBlock, MailboxLayout
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.membership.member_table import MemberTable
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.membership.status import OwnStatus
from gosgd.gossip.communication.transports.vector_layout import VectorSpec
from gosgd.utils.atomic_files import write_shm_text

Slot = Any
"""Buffer that holds one message. Real transports use a tensor, but the gossip protocol never looks inside it."""
MAX_EAGER_BYTES = 64 << 10
"""A paced message up to this size is sent to another host with its announcement, as in MPI's eager protocol. All others
wait a round trip for the receiver's request (rendezvous), which gives flow control and needs no copy."""


class SlotLostError(LookupError):
    """A message buffer is on a GPU that this worker has turned out to be unable to read."""


class ReplacedError(RuntimeError):
    """This worker's rank was reassigned to a new process while the worker was unreachable."""


class Transport(MemberTable):
    """A worker's access to the job's shared state and message buffers.

    The default implementations assume a single host and messages in host memory.
    """

    me: WorkerId  # this worker's id
    words: ControlBlock  # this worker's shared state, which no other worker writes
    spec: VectorSpec  # size and format of the weight vectors
    directory: ShmDirectory
    reaches_all = False  # whether all peers are always reachable, which lets callers skip per-peer checks
    clock: Clock = WALL_CLOCK  # decides when messages arrive if time is simulated
    postpones_slots = False  # while True, message buffers are allocated by the first `grow` and not by `reserve`
    totals = ""  # the text of `post_totals`
    server_clock_offset_s: float | None = None  # set by the client of a parameter server

    # ---- this worker

    @cached_property
    def status(self) -> OwnStatus:
        return OwnStatus(self.words, self.blocks)

    @cached_property
    def mailbox_layout(self) -> MailboxLayout:
        return MailboxLayout(self.capacity, self.blocks)

    @cached_property
    def deadline(self) -> Deadline:
        return Deadline()

    @abstractmethod
    def appear(self) -> None:
        """Make this worker visible to its peers. Initialize `status` first, because peers read it immediately."""

    def ended_predecessors(self) -> list[WorkerId]:
        """Return this rank's previous processes whose message buffers this worker must free. Empty by default."""
        return []

    @abstractmethod
    def close(self) -> None:
        """Release all mappings. This worker's message buffers persist until they have been read."""

    # ---- peers

    def check(self, member: WorkerId) -> None:
        """Hook that raises `UserError` if a live peer is training a different model. A no-op by default."""

    def is_local(self, member: WorkerId) -> bool:
        """Return whether a worker is on this host. Always True for single-host transports."""
        return True

    def has_ended(self, member: WorkerId) -> bool:
        """Return whether a worker is known to have exited or been replaced. On one host, this equals `dead`."""
        return self.dead(member)

    def round_trip_s(self, member: WorkerId) -> float:
        """Return the round-trip time to a worker on another real or simulated host."""
        return 2 * self.clock.latency_s

    def readable(self, member: WorkerId) -> bool:
        """Return whether pending messages from a peer can be read now."""
        return self.reachable(member)

    def long_unreachable(self, member: WorkerId) -> bool:
        """Return whether a peer has been unreachable for too long to wait for it. Always False on one host."""
        return False

    def acknowledgements_known(self, member: WorkerId) -> bool:
        """Return whether it is known which messages an exited peer has read. Always True on one host."""
        return True

    def auditable(self) -> bool:
        """Return whether enough worker state has arrived to check push-sum weight conservation. True on one host."""
        return True

    # ---- notes (optional): one short text per worker, which workers use to agree on the members of a process group

    def post_totals(self, text: str) -> None:
        """Share this worker's final time breakdown and traffic. Other hosts get them before it has left the job."""
        self.totals = text
        write_shm_text(self.directory.totals_file(self.me.rank), text)

    def clock_offset(self) -> float | None:
        """Return how far `time.monotonic` on worker 0's host is ahead of this host's, if that is known."""
        return self.server_clock_offset_s

    def post_note(self, text: str) -> None:
        """Share a short text with all peers, replacing this worker's previous text. Used to form process groups."""
        raise NotImplementedError(f"{type(self).__name__} does not support membership messages")

    def note_of(self, member: WorkerId) -> str:
        """Return the text that a worker, or a newer process of its rank, last passed to `post_note`; "" if none."""
        raise NotImplementedError(f"{type(self).__name__} does not support membership messages")

    # ---- slots (message buffers)

    @property
    def in_gpu_memory(self) -> bool:
        """Whether this worker's message buffers are in GPU memory (default: False). Fixed once they exist."""
        return False

    def describe_slots(self, device: torch.device) -> str:
        """Describe where message buffers are stored for weights on `device`. Returns "" if there are no buffers."""
        if not self.spec.slots:
            return ""
        if self.postpones_slots:
            return "GPU memory (verified) if they fit"
        if self.in_gpu_memory:
            return "GPU memory (verified)"
        return "shared memory" if device.type == "cpu" else "host memory"

    def leave_room(self, elements: int) -> None:
        """Keep GPU memory for `elements` weights free when message buffers are allocated. A no-op by default."""

    def reserve(self) -> None:
        """Hook that allocates this worker's message buffers, if it has none, once all initial workers have joined."""

    @abstractmethod
    def slots(self) -> int:
        """Return the number of message buffers that this worker has allocated."""

    def slots_for(self, receiver: WorkerId) -> range:
        """Return the indices of this worker's message buffers, starting with those that suit `receiver` best."""
        return range(self.slots())

    @abstractmethod
    def grow(self) -> None:
        """Allocate another message buffer in the background, unless an allocation is already in progress."""

    def map_slots(self, member: WorkerId) -> None:
        """Check the access to a new peer's memory, before any message between the two. A no-op by default."""

    def slot_word(self, slot: int, exact: bool, receiver: WorkerId) -> int | None:
        """Encode the buffer index `slot` and the message dtype as an int, or None if `receiver` cannot read it yet.

        Args:
            exact: send the weights at full precision, without quantization.
        """
        return slot

    @abstractmethod
    def slot(self, member: WorkerId, word: int) -> Slot:
        """Return a worker's message buffer. `word` encodes the buffer's index and dtype, as returned by `slot_word`.

        Raises:
            SlotLostError: the buffer cannot be read. Later messages use host memory.
        """

    @abstractmethod
    def discard(self, member: WorkerId) -> None:
        """Free the message buffers of an exited worker whose messages have all been read. This is idempotent."""

    # ---- weight snapshots for evaluation

    def stop_fetching_snapshots(self) -> None:
        """Hook that ends the downloads of remote workers' snapshots. A no-op by default."""

    def publication(self, member: WorkerId, create: bool = False) -> Tensor:
        """Return the ring buffer in which a worker shares its weights for evaluation, shape [blocks + 1, block_size].

        This is optional for transports that only carry messages.

        Raises:
            FileNotFoundError: the worker has published nothing, or nothing has arrived from its host yet.
        """
        raise NotImplementedError(f"{type(self).__name__} has no memory for published weights")
