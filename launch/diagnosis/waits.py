"""Tracks which communication operations a process has started and is waiting for, to detect deadlocks."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

GRADIENT_ALL_REDUCE = "the all-reduce of the gradients"
P2P_OPERATIONS = ("send", "recv")

SequenceNumbers = dict[str, tuple[int, ...]]
"""Monotonically increasing operation counters, keyed by what they count, such as "messages from 0 to 1"."""


class Wait(NamedTuple):
    """A pending collective or point-to-point operation."""

    operation: str  # display name; empty for gosgd's internal communication
    needs: Sequence[int] = ()  # the ranks that must also call the operation
    numbers: SequenceNumbers = {}  # noqa: RUF012 (the counter values that identify this operation)
    is_blocking: bool = False  # whether the process is known to start no other operation until this one completes

    def may_have_started(self, begun: SequenceNumbers) -> bool:
        """Return whether a peer may have started this operation: one of its counters has reached the same number."""
        return any(sequence in begun and begun[sequence] >= number for sequence, number in self.numbers.items())


class WaitTracker:
    """Assigns sequence numbers to this process's collectives, and tracks which collective is blocking training."""

    def __init__(self) -> None:
        self.begun: SequenceNumbers = {}  # sequence numbers of the most recently started operations
        self.current_wait: Wait | None = None
        self._operation_counts: Counter[str] = Counter()
        self._thread_id = threading.get_ident()

    def begin(self, operation: str, needs: Sequence[int], sequence: str, position: tuple[int, ...]) -> WaitContext:
        """Record the start of an operation, and return a context manager to enter while waiting for it.

        Operations are counted both in total and per training position. Totals differ between ranks after a rank resumes
        from the script's checkpoint, and per-position counts differ if ranks accumulate different numbers of batches.
        """
        self._operation_counts[sequence] += 1
        position_key = f"{sequence} by position"
        *last_position, count = self.begun.get(position_key, (0,))
        count = count + 1 if tuple(last_position) == position else 1
        sequence_numbers = {sequence: (self._operation_counts[sequence],), position_key: (*position, count)}
        self.begun.update(sequence_numbers)
        return WaitContext(self, Wait(operation, needs, sequence_numbers, True), self._thread_id)

    def begin_p2p(self, operation: str, rank: int, peer: int | None, position: tuple[int, ...]) -> WaitContext:
        """Record a `send` or `recv`. A `recv` from any source depends on no specific rank and can match any `send`."""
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
    """Marks the process as blocked on an operation, if entered by the given thread (by any thread for None)."""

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
