"""Tracks which communication operations a process has started and is waiting for, to detect deadlocks."""

import threading
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

GRADIENT_ALL_REDUCE = "the all-reduce of the gradients"
P2P_OPERATIONS = ("send", "recv")

SequenceNumbers = dict[str, tuple[int, ...]]
"""Counts of started communication operations, keyed by process group or channel, such as "messages from 0 to 1"."""


class Wait(NamedTuple):
    """A pending collective or point-to-point operation."""

    operation: str  # display name; empty for gosgd's internal communication
    needs: Sequence[int] = ()  # the ranks that must also call the operation
    numbers: SequenceNumbers = {}  # noqa: RUF012 (the operation's sequence numbers, used to match it across ranks)
    is_blocking: bool = False  # whether the process is known to start no other operation until this one completes

    def may_have_started(self, begun: SequenceNumbers) -> bool:
        """Return whether a peer may have entered this operation, given the peer's latest sequence numbers `begun`."""
        return any(sequence in begun and begun[sequence] >= number for sequence, number in self.numbers.items())


class WaitTracker:
    """Assigns sequence numbers to this process's collectives, and tracks which collective is blocking training."""

    def __init__(self) -> None:
        self.begun: SequenceNumbers = {}  # sequence numbers of the most recently started operations
        self.current_wait: Wait | None = None
        self._operation_counts: Counter[str] = Counter()
        self._thread_id = threading.get_ident()

    def begin(self, operation: str, needs: Sequence[int], sequence: str, position: tuple[int, ...]) -> WaitContext:
        """Number a new collective in the process group `sequence`. Return a context manager to wrap the wait for it.

        To match calls across ranks, they are counted both in total and since `position` (the training loop's progress)
        last changed. Neither count suffices: totals differ after one rank resumes from a checkpoint, and the second
        count differs if ranks accumulate different numbers of batches.
        """
        self._operation_counts[sequence] += 1
        position_key = f"{sequence} by position"
        *last_position, count = self.begun.get(position_key, (0,))
        count = count + 1 if tuple(last_position) == position else 1
        sequence_numbers = {sequence: (self._operation_counts[sequence],), position_key: (*position, count)}
        self.begun.update(sequence_numbers)
        return WaitContext(self, Wait(operation, needs, sequence_numbers, True), self._thread_id)

    def begin_p2p(self, operation: str, rank: int, peer: int | None, position: tuple[int, ...]) -> WaitContext:
        """Record the start of a `send` or `recv` for deadlock detection. `peer=None` means a `recv` from any rank."""
        if peer is None:
            self.begun[f"any message to {rank}"] = ()
            return WaitContext(self, Wait(operation), self._thread_id)
        source, destination = (rank, peer) if operation == "send" else (peer, rank)
        wait_context = self.begin(operation, [peer], f"messages from {source} to {destination}", position)
        if operation == "send":
            wait_context.wait.numbers[f"any message to {peer}"] = ()
        return wait_context

    def begin_sum(self, ranks: Sequence[int], all_reduce_count: int) -> WaitContext:
        """Record the start of DDP's gradient all-reduce, and return a context manager to enter while waiting for it.

        Any thread may enter the context, because on a GPU the wait happens in an autograd thread.
        """
        sequence_numbers: SequenceNumbers = {GRADIENT_ALL_REDUCE: (all_reduce_count,)}
        self.begun.update(sequence_numbers)
        return WaitContext(self, Wait(GRADIENT_ALL_REDUCE, ranks, sequence_numbers, True), None)


class WaitContext:
    """Marks the process as blocked on a communication operation. If `thread` is set, other threads are ignored."""

    def __init__(self, waits: WaitTracker, wait: Wait, thread: int | None) -> None:
        self._tracker = waits
        self.wait = wait
        self._thread_id = thread

    def __enter__(self) -> None:
        if self._thread_id in (None, threading.get_ident()):
            self._tracker.current_wait = self.wait

    def __exit__(self, *exception: object) -> None:
        if self._tracker.current_wait is self.wait:
            self._tracker.current_wait = None
