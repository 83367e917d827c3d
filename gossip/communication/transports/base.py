"""Interface between a worker and the memory that workers share.

A transport provides control blocks, message buffers (slots), memory for published weights, and failure detection. It is
independent of the gossip protocol. `SharedMemory` implements it for one host, and `MultiHost` for several hosts.
"""

from __future__ import annotations

from abc import abstractmethod
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from gosgd.gossip.communication.clock import WALL_CLOCK, Clock
from gosgd.gossip.communication.membership.control_block import ControlBlock
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.membership.member_table import MemberTable
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.membership.status import OwnStatus
from gosgd.gossip.communication.transports.vector_layout import VectorSpec

Slot = Any
"""Message buffer for one weight block. It is a tensor in real transports, but is opaque to the protocol."""


class SlotLostError(LookupError):
    """A message buffer is no longer accessible, because its sender has exited."""


class ReplacedError(RuntimeError):
    """This worker's rank was reassigned to a new process while the worker was unreachable."""


class Transport(MemberTable):
    """A worker's access to the job's shared state and message buffers.

    The default implementations assume a single host and messages in host memory.

    Attributes:
        words: this worker's control block, which no other worker writes.
        spec: size and format of the weight vectors.
        directory: the job's shared-memory directory on this host.
        reaches_all: whether `reachable` is always True, which lets callers skip per-peer checks.
        clock: decides when messages arrive if time is simulated.
    """

    me: WorkerId
    words: ControlBlock
    spec: VectorSpec
    directory: ShmDirectory
    reaches_all = False
    clock: Clock = WALL_CLOCK

    # ---- this worker

    @cached_property
    def status(self) -> OwnStatus:
        return OwnStatus(self.words, self.blocks)

    @abstractmethod
    def appear(self) -> None:
        """Make this worker visible to its peers. Its control block must be fully initialized."""

    def ended_predecessors(self) -> list[WorkerId]:
        """Return this rank's previous processes whose slots this worker must free, as it may have no local peer."""
        return []

    @abstractmethod
    def close(self) -> None:
        """Release all mappings. This worker's message buffers persist until they have been read."""

    # ---- peers

    def check(self, member: WorkerId) -> None:
        """Raise `UserError` if a live peer is training a different model."""

    def is_local(self, member: WorkerId) -> bool:
        """Return whether a worker is on this host."""
        return True

    def has_ended(self, member: WorkerId) -> bool:
        """Return whether a worker has exited or been replaced. Unlike `dead`, this is False for unknown workers."""
        return self.dead(member)

    def readable(self, member: WorkerId) -> bool:
        """Return whether pending messages from a peer can be read now."""
        return self.reachable(member)

    def long_unreachable(self, member: WorkerId) -> bool:
        """Return whether a peer has been unreachable for so long that leaving workers stop waiting for it."""
        return False

    def acknowledgements_known(self, member: WorkerId) -> bool:
        """Return whether an exited peer's final acknowledgements are known, so unread messages can be reclaimed."""
        return True

    def auditable(self) -> bool:
        """Return whether every worker's complete control block is available, as the mass audit requires."""
        return True

    def link_throughput(self) -> float | None:
        """Return the throughput of recent messages from other hosts in bytes per second, or None if none arrived."""
        return None

    # ---- notes: short membership messages, one per worker. Optional for transports that only carry weights.

    def post_note(self, text: str) -> None:
        """Publish a membership message to all peers, replacing this worker's previous message."""
        raise NotImplementedError(f"{type(self).__name__} does not support membership messages")

    def note_of(self, member: WorkerId) -> str:
        """Return the latest membership message from a worker or its restarted successor, or an empty string."""
        raise NotImplementedError(f"{type(self).__name__} does not support membership messages")

    # ---- slots (message buffers)

    @property
    def in_gpu_memory(self) -> bool:
        """Whether this worker's message buffers are in GPU memory. The value is fixed once `reserve` returns."""
        return False

    def describe_slots(self, device: torch.device) -> str:
        """Describe where message buffers are stored for weights on `device`. Returns "" if there are no buffers."""
        if not self.spec.slots:
            return ""
        if self.in_gpu_memory:
            return "GPU memory (verified)"
        return "shared memory" if device.type == "cpu" else "host memory"

    def leave_room(self, elements: int) -> None:
        """Make `reserve` keep enough GPU memory free for a later allocation of `elements` weight elements."""

    def reserve(self) -> None:
        """Allocate this worker's slots if it has none. Initial workers call this once all peers have joined."""

    @abstractmethod
    def slots(self) -> int:
        """Return the number of message buffers that this worker has allocated."""

    @abstractmethod
    def grow(self) -> None:
        """Allocate another slot in the background, unless an allocation is already in progress."""

    def map_slots(self, member: WorkerId) -> None:
        """Map a new peer's message buffers before its first message arrives."""

    def slot_word(self, slot: int, exact: bool, receiver: WorkerId) -> int | None:
        """Encode a message's location and format as a SLOT word. Returns None if the receiver cannot read it yet.

        Args:
            exact: send the weights at full precision, without quantization.
        """
        return slot

    @abstractmethod
    def slot(self, member: WorkerId, word: int) -> Slot:
        """Return the worker's message buffer that a SLOT word refers to.

        Raises:
            SlotLostError: the buffer was freed when its owner exited.
        """

    @abstractmethod
    def discard(self, member: WorkerId) -> None:
        """Free the slots of a worker whose messages have all been read. This is idempotent."""

    # ---- published weights

    def publication(self, member: WorkerId, create: bool = False) -> Tensor:
        """Return the ring buffer of a worker's published weights, shape [blocks + 1, block_size].

        This is optional for transports that only carry messages.

        Raises:
            FileNotFoundError: the worker has published nothing, or nothing has arrived from its host yet.
        """
        raise NotImplementedError(f"{type(self).__name__} has no memory for published weights")
