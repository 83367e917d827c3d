"""The operations that a process has begun, and the one in which it waits, from which a deadlock is proven."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

GRADIENTS = "the all-reduce of the gradients"
MESSAGES = ("send", "recv")

Counts = dict[str, tuple[int, ...]]
"""For each sequence of operations, a number that grows with each of them."""


class Wait(NamedTuple):
    """An operation that has begun.

    Attributes:
        operation: its name for the user; empty for a wait of gosgd's own.
        needs: the ranks that have to begin it too.
        numbers: the place of the operation in its sequence. It may be counted in several ways.
        is_blocking: whether the process is known to begin nothing else before its end.
    """

    operation: str
    needs: Sequence[int] = ()
    numbers: Counts = {}  # noqa: RUF012
    is_blocking: bool = False

    def is_among(self, begun: Counts) -> bool:
        """Return whether another process may have begun this operation, by any way of counting."""
        return any(sequence in begun and begun[sequence] >= number for sequence, number in self.numbers.items())


class Waits:
    """Numbers the collective operations of this process, and tracks the one in which it waits.

    Attributes:
        begun: the numbers of the last operation of each sequence.
        present: the operation for which the training waits.
    """

    def __init__(self) -> None:
        self.begun: Counts = {}
        self.present: Wait | None = None
        self._totals: Counter[str] = Counter()
        self._thread = threading.get_ident()

    def begin(self, operation: str, needs: Sequence[int], sequence: str, position: tuple[int, ...]) -> Waiting:
        """Count an operation of the script.

        It is counted from the start and from its position. The first number differs between ranks after one has resumed
        from the script's checkpoint, and the second one if they accumulate different numbers of batches.
        """
        self._totals[sequence] += 1
        at_position = f"{sequence} by position"
        *before, count = self.begun.get(at_position, (0,))
        count = count + 1 if tuple(before) == position else 1
        numbers = {sequence: (self._totals[sequence],), at_position: (*position, count)}
        self.begun.update(numbers)
        return Waiting(self, Wait(operation, needs, numbers, True), self._thread)

    def begin_message(self, operation: str, rank: int, peer: int | None, position: tuple[int, ...]) -> Waiting:
        """Count one end of a message. A `recv` from any source needs no certain rank, and may answer any `send`."""
        if peer is None:
            self.begun[f"any message to {rank}"] = ()
            return Waiting(self, Wait(operation), self._thread)
        source, destination = (rank, peer) if operation == "send" else (peer, rank)
        waiting = self.begin(operation, [peer], f"messages from {source} to {destination}", position)
        if operation == "send":
            waiting.wait.numbers[f"any message to {peer}"] = ()
        return waiting

    def begin_sum(self, members: Sequence[int], commits: int) -> Waiting:
        """Record that DDP has begun an all-reduce, and return the context of the wait for it.

        On a GPU, a thread of autograd waits.
        """
        numbers: Counts = {GRADIENTS: (commits,)}
        self.begun.update(numbers)
        return Waiting(self, Wait(GRADIENTS, members, numbers, True), None)


class Waiting:
    """The context in which a thread waits for an operation.

    Args:
        thread: the only one whose wait keeps the training from going on; None for any.
    """

    def __init__(self, waits: Waits, wait: Wait, thread: int | None) -> None:
        self._waits = waits
        self.wait = wait
        self._thread = thread

    def __enter__(self) -> None:
        if self._thread in (None, threading.get_ident()):
            self._waits.present = self.wait

    def __exit__(self, *exception: object) -> None:
        if self._waits.present is self.wait:
            self._waits.present = None
