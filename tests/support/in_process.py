"""An in-process transport for deterministic tests, whose workers ("members") are threads that share ordinary memory.

A thread cannot be killed, so a test stops the thread and then declares the worker dead.
"""

import threading
from collections.abc import Sequence

import torch
from torch import Tensor

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import ControlBlock, State, WorkerId
from gosgd.gossip.communication.membership.member_table import MemberTable
from gosgd.gossip.communication.transports.base import Transport


class Meeting(MemberTable):
    """The state that the workers of an in-process job share.

    Args:
        capacity: maximum number of live workers.
        blocks: number of blocks into which the weights are split for the exchange.

    Attributes:
        sides: the network partition of each rank. Workers in different partitions cannot reach each other.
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
        """Return how many workers have started on each rank so far."""
        return self._board

    def open(self, member: WorkerId) -> ControlBlock:
        """Return a worker's control block, or zeros if the worker never existed, as a real transport does."""
        return self._words.get(member, memoryview(bytes(self._size)).cast("Q"))

    def dead(self, member: WorkerId) -> bool:
        """Return whether the worker was declared dead, has closed its transport, or never existed."""
        return member in self._dead or member not in self._words

    def kill(self, member: WorkerId) -> None:
        """Declare a worker dead. Its thread must already have stopped."""
        self._dead.add(member)

    def slots(self, member: WorkerId) -> list[Tensor]:
        """Return a worker's message buffers, each of shape [D], or an empty list if they were discarded."""
        return self._slots.get(member, [])

    def take(self, rank: int) -> WorkerId:
        """Register a new worker on a rank, and return its id.

        Raises:
            ValueError: the rank does not exist or belongs to a live worker.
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
        """Make a worker visible to the other workers."""
        self._board[member.rank] = member.generation + 1

    def discard(self, member: WorkerId) -> None:
        """Free a worker's message buffers."""
        self._slots.pop(member, None)


class InProcess(Transport):
    """The transport of a worker that runs as a thread.

    Args:
        meeting: shared state of the job.
        rank: rank to take.
        dimension: D, length of a weight vector.
        dtype: data type of a weight vector.
        slots: maximum number of unread messages from this worker.

    Raises:
        ValueError: the rank does not exist or belongs to a live worker.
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
        """The number of blocks into which the weights are split for the exchange."""
        return self.meeting.blocks

    def appear(self) -> None:
        """Make this worker visible to the others. Its control block must be fully initialized."""
        self.meeting.appear(self.me)

    def generations(self) -> Sequence[int]:
        """Return how many workers have started on each rank so far."""
        return self.meeting.generations()

    def open(self, member: WorkerId) -> ControlBlock:
        """Return a worker's control block."""
        return self.meeting.open(member)

    def slot(self, member: WorkerId, index: int) -> Tensor:
        """Return a worker's message buffer number `index`, of shape [D]."""
        return self.meeting.slots(member)[index]

    def slots(self) -> int:
        """Return the number of this worker's message buffers."""
        return len(self.meeting.slots(self.me))

    def grow(self) -> None:
        """Add a message buffer."""
        self.meeting.slots(self.me).append(torch.zeros(self.dimension, dtype=self.dtype))

    def dead(self, member: WorkerId) -> bool:
        """Return whether the worker was declared dead or has closed its transport."""
        return self.meeting.dead(member)

    def reachable(self, member: WorkerId) -> bool:
        """Return whether the other worker is in the same network partition as this one."""
        return self.meeting.sides[member.rank] == self.meeting.sides[self.me.rank]

    def discard(self, member: WorkerId) -> None:
        """Free a worker's message buffers."""
        self.meeting.discard(member)

    def close(self) -> None:
        """Mark this worker as dead."""
        self.meeting.kill(self.me)
