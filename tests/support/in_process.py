"""In-process transport for deterministic tests: members are threads that share plain memory.

A thread cannot be killed: the test stops it and then declares the member dead.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence

import torch
from torch import Tensor

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import ControlBlock, State, WorkerId
from gosgd.gossip.communication.membership.member_table import MemberTable
from gosgd.gossip.communication.transports.base import Transport


class Meeting(MemberTable):
    """Shared state of the members of a job.

    Args:
        capacity: maximum number of live members.
        blocks: that the weights are exchanged in.

    Attributes:
        sides: partition of each rank; members in different partitions cannot reach each other.
    """

    def __init__(self, capacity: int, blocks: int = 1) -> None:
        self.capacity, self._blocks = capacity, blocks
        self._size = control_block.word_count(capacity * blocks) * control_block.WORD_BYTES
        self.sides = [0] * capacity
        self._board = [0] * capacity
        self._taken = [0] * capacity
        self._words: dict[WorkerId, memoryview] = {}
        self._slots: dict[WorkerId, list[Tensor]] = {}
        self._dead: set[WorkerId] = set()
        self._lock = threading.Lock()

    @property
    def blocks(self) -> int:
        return self._blocks

    def generations(self) -> Sequence[int]:
        """Number of members that have taken each rank."""
        return self._board

    def open(self, member: WorkerId) -> ControlBlock:
        """A member's control words; zeros if it never existed, as with a real transport."""
        return self._words.get(member, memoryview(bytes(self._size)).cast("Q"))

    def dead(self, member: WorkerId) -> bool:
        """Whether the member was declared dead, has closed its transport, or never existed."""
        return member in self._dead or member not in self._words

    def kill(self, member: WorkerId) -> None:
        """Declare a member dead; its thread must have stopped."""
        self._dead.add(member)

    def slots(self, member: WorkerId) -> list[Tensor]:
        """Slots of a member, each [D]; empty after they were discarded."""
        return self._slots.get(member, [])

    def take(self, rank: int) -> WorkerId:
        """Take a rank as its next member.

        Raises:
            ValueError: the rank does not exist or belongs to a live member.
        """
        if not 0 <= rank < self.capacity:
            raise ValueError(f"got rank {rank}, expected 0 to {self.capacity - 1}")
        with self._lock:
            member = WorkerId(rank, self._taken[rank])
            if member.generation and not self.dead(WorkerId(rank, member.generation - 1)):
                raise ValueError(f"got rank {rank}, which a running member has; expected it to be closed or killed")
            self._taken[rank] += 1
            self._words[member] = memoryview(bytearray(self._size)).cast("Q")
            self._slots[member] = []
        return member

    def appear(self, member: WorkerId) -> None:
        """Make a member visible to the others."""
        self._board[member.rank] = member.generation + 1

    def discard(self, member: WorkerId) -> None:
        """Discard the slots of a member."""
        self._slots.pop(member, None)


class InProcess(Transport):
    """Transport of a member that is a thread.

    Args:
        meeting: shared state of the job.
        rank: rank to take.
        dimension: D, length of a weight vector.
        dtype: data type of a weight vector.
        slots: maximum number of unread messages of this member.

    Raises:
        ValueError: the rank does not exist or belongs to a live member.
    """

    def __init__(
        self, meeting: Meeting, rank: int, dimension: int, dtype: torch.dtype = torch.float32, slots: int = 4
    ) -> None:
        self.meeting, self.dimension, self.dtype = meeting, dimension, dtype
        self.capacity = meeting.capacity
        self.me = meeting.take(rank)
        self.words = meeting.open(self.me)
        for _ in range(slots):
            self.grow()
        self.words[0] = control_block.MAGIC
        self.words[control_block.NUMEL] = dimension
        self.words[control_block.STATE] = State.STARTING

    @property
    def blocks(self) -> int:
        """Number of blocks that the weights are exchanged in."""
        return self.meeting.blocks

    def appear(self) -> None:
        """Make this member visible to the others; its control words must be complete."""
        self.meeting.appear(self.me)

    def generations(self) -> Sequence[int]:
        """Number of members that have taken each rank."""
        return self.meeting.generations()

    def open(self, member: WorkerId) -> ControlBlock:
        """A member's control words."""
        return self.meeting.open(member)

    def slot(self, member: WorkerId, index: int) -> Tensor:
        """Slot `index` of a member as a tensor [D]."""
        return self.meeting.slots(member)[index]

    def slots(self) -> int:
        """Number of slots of this member."""
        return len(self.meeting.slots(self.me))

    def grow(self) -> None:
        """Add a slot."""
        self.meeting.slots(self.me).append(torch.zeros(self.dimension, dtype=self.dtype))

    def dead(self, member: WorkerId) -> bool:
        """Whether the member was declared dead, or has closed its view."""
        return self.meeting.dead(member)

    def reachable(self, member: WorkerId) -> bool:
        """Whether the other member is in the same partition."""
        return self.meeting.sides[member.rank] == self.meeting.sides[self.me.rank]

    def discard(self, member: WorkerId) -> None:
        """Discard the slots of a member."""
        self.meeting.discard(member)

    def close(self) -> None:
        """Mark this member as gone."""
        self.meeting.kill(self.me)
