"""Interface between a worker and the memory that workers share.

A transport provides control words, slots for messages, memory for published weights, and proof that a worker's process
has ended. It knows nothing of mass, announcements or who gets weights from whom. `SharedMemory` implements it for one
host, and `MultiHost` for several hosts.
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
"""Memory for one block of a weight vector. It is a tensor in real transports, and the protocol never looks into it."""


class SlotLostError(LookupError):
    """A message was lost with the process that sent it."""


class ReplacedError(RuntimeError):
    """The job has given the rank of this member to a newer one, while this member could not be reached."""


class Transport(MemberTable):
    """One member's access to the memory of a job.

    The methods that have a default describe a transport within one host, with messages in host memory.

    Attributes:
        words: control words of this member. No other member writes them.
        spec: size and format of the weight vectors.
        directory: the job directory on this host.
        reaches_all: whether `reachable` is always true, so that a caller need not ask for each member.
        clock: decides when messages arrive if time is simulated.
    """

    me: WorkerId
    words: ControlBlock
    spec: VectorSpec
    directory: ShmDirectory
    reaches_all = False
    clock: Clock = WALL_CLOCK

    # ---- this member

    @cached_property
    def status(self) -> OwnStatus:
        """The status of this member."""
        return OwnStatus(self.words, self.blocks)

    @abstractmethod
    def appear(self) -> None:
        """Make this member visible to the others. Its control words must be complete."""

    def ended_predecessors(self) -> list[WorkerId]:
        """Return the earlier members of this rank whose slots this member has to free, because no peer may be here."""
        return []

    @abstractmethod
    def close(self) -> None:
        """Release all mappings. This member's memory stays while its messages are unread."""

    # ---- other members

    def check(self, member: WorkerId) -> None:
        """Check that a living member runs the same model.

        Raises:
            UserError: the models differ.
        """

    def is_local(self, member: WorkerId) -> bool:
        """Return whether a member is on this host."""
        return True

    def has_ended(self, member: WorkerId) -> bool:
        """Return whether a member has ended or has been replaced. Unlike `dead`, this is False for an unknown one."""
        return self.dead(member)

    def readable(self, member: WorkerId) -> bool:
        """Return whether the messages that a member has announced to this one can be read now."""
        return self.reachable(member)

    def long_unreachable(self, member: WorkerId) -> bool:
        """Return whether a member has been out of reach for so long that leaving members no longer wait for it."""
        return False

    def acknowledgements_known(self, member: WorkerId) -> bool:
        """Return whether all acknowledgements of an ended member are known. Only then can messages be taken back."""
        return True

    def auditable(self) -> bool:
        """Return whether all control words of all members are known, so that the mass can be audited."""
        return True

    def link_throughput(self) -> float | None:
        """Return the bytes per second at which recent messages from other hosts have arrived, or None without any."""
        return None

    # ---- notes: a short text of each member. A transport that is used for messages only need not implement them.

    def post_note(self, text: str) -> None:
        """Replace the note of this member."""
        raise NotImplementedError(f"{type(self).__name__} does not support membership messages")

    def note_of(self, member: WorkerId) -> str:
        """Return the newest known note of a member or of its successor, or an empty text."""
        raise NotImplementedError(f"{type(self).__name__} does not support membership messages")

    # ---- slots for messages

    @property
    def in_gpu_memory(self) -> bool:
        """Whether this member's messages lie in GPU memory. The value is final when `reserve` has returned."""
        return False

    def describe_slots(self, device: torch.device) -> str:
        """Describe the memory that stores the messages of weights on a device. The text is empty without messages."""
        if not self.spec.slots:
            return ""
        if self.in_gpu_memory:
            return "GPU memory (verified)"
        return "shared memory" if device.type == "cpu" else "host memory"

    def leave_room(self, elements: int) -> None:
        """Let `reserve` leave GPU memory for this many elements of the weights' type, which are allocated later."""

    def reserve(self) -> None:
        """Allocate this member's slots if it has none. Founders call this when all others have appeared."""

    @abstractmethod
    def slots(self) -> int:
        """Return the number of slots of this member."""

    @abstractmethod
    def grow(self) -> None:
        """Start to add a slot in the background, unless one is being added."""

    def map_slots(self, member: WorkerId) -> None:
        """Prepare for the messages of a new member."""

    def slot_word(self, slot: int, exact: bool, receiver: WorkerId) -> int | None:
        """Return the SLOT word that announces a message, or None if the receiver cannot read this slot yet.

        Args:
            exact: whether the weights must not be rounded.
        """
        return slot

    @abstractmethod
    def slot(self, member: WorkerId, word: int) -> Slot:
        """Return the slot of a member that a SLOT word describes.

        Raises:
            SlotLostError: its memory ended with the member.
        """

    @abstractmethod
    def discard(self, member: WorkerId) -> None:
        """Free the slots of a member whose messages have all been read. A second call changes nothing."""

    # ---- whole weight vectors

    def publication(self, member: WorkerId, create: bool = False) -> Tensor:
        """Return the memory for the blocks that a member has published last, with shape [blocks + 1, block_size].

        A transport that is used for messages only need not implement this.

        Raises:
            FileNotFoundError: the member has published nothing, or nothing has arrived from its host yet.
        """
        raise NotImplementedError(f"{type(self).__name__} has no memory for published weights")
