"""Caches the results of earlier collectives, which a restarted script needs in order to catch up with its peers."""

from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple

from torch import Tensor

from gosgd.extras.run.ranks.board import LARGE_BYTES, RecordChange
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.ranks.status import START, Position
from gosgd.extras.run.ranks.tensor_records import decode, encode
from gosgd.utils.errors import UserError

_LIMITS_IN_STEPS = 4 * 2**20, 2**12
_LIMITS_OUTSIDE_STEPS = 2**30, 2**18
"""Cache limits per rank for collectives inside and outside steps: (capacity, minimum charge per result) in bytes.

Results from before training and results of the current position are never evicted.
"""
_ON_DEVICE_BYTES = 2**14
"""Larger results are cached in host memory. For smaller ones, the copy would only add a device synchronization."""


class KeptResult(NamedTuple):
    """The result of one operation.

    Attributes:
        name: the name of its record on the board.
        about: the metadata that a replay needs, such as the name of the operation.
        values: the result tensors, or None if they differ between ranks or are not cached.
    """

    name: str
    position: Position
    about: Any
    values: Sequence[Tensor] | None


class _ResultQueue:
    """A FIFO cache of results with a capacity in bytes. Each result counts as at least `smallest` bytes."""

    def __init__(self, capacity: int, smallest: int) -> None:
        self._free_bytes = capacity
        self._smallest = smallest
        self.results: deque[tuple[KeptResult, int]] = deque()

    def add(self, result: KeptResult, size: int) -> list[KeptResult]:
        """Add a result, and return the results that were evicted to make room."""
        size = max(size, self._smallest)
        self.results.append((result, size))
        self._free_bytes -= size
        dropped = []
        while self._free_bytes < 0 and self.results[0][0].position != result.position:
            oldest, size = self.results.popleft()
            self._free_bytes += size
            dropped.append(oldest)
        return dropped

    def drop_before(self, position: Position) -> list[KeptResult]:
        """Remove and return the results from before `position`, stopping at the first `send` or `recv`."""
        dropped = []
        while self.results and self.results[0][0].position < position and self.results[0][0].name.startswith("result-"):
            oldest, size = self.results.popleft()
            self._free_bytes += size
            dropped.append(oldest)
        return dropped


class KeptResults:
    """Caches results on the board. Results from training steps stay in this process until another rank needs them."""

    def __init__(self, ranks: Ranks) -> None:
        self._ranks = ranks
        self._board = ranks.board
        self.spare: list[Tensor] = []  # large tensors of evicted results, which the next operation reuses as buffers
        self._held = _ResultQueue(*_LIMITS_IN_STEPS)
        self._written = {True: _ResultQueue(*_LIMITS_IN_STEPS), False: _ResultQueue(*_LIMITS_OUTSIDE_STEPS)}

    def hold(self, result: KeptResult) -> None:
        """Keep a result in this process's memory, until `publish` writes it to the board."""
        if result.values is not None and _size(result) > _ON_DEVICE_BYTES:
            result = result._replace(values=[value.cpu() for value in result.values])
        self._reuse(self._held.add(result, _size(result)))
        if not self._ranks.own.holds_results:
            self._ranks.own.holds_results = True
            self._ranks.announce()

    def _reuse(self, dropped: Sequence[KeptResult]) -> None:
        if dropped:
            values = (value for one in dropped for value in one.values or ())
            self.spare = [
                value for value in values if value.is_cpu and not value.is_sparse and value.nbytes > LARGE_BYTES
            ]

    def forget(self, position: Position) -> None:
        """Remove the results of collectives from before `position`."""
        self._reuse(self._held.drop_before(position))
        for queue in self._written.values():
            for result in queue.drop_before(position):
                self._board.remove(result.name)

    def publish(self) -> None:
        """Write the results that this process holds in memory to the board."""
        if self._ranks.own.holds_results:
            held, self._held = self._held, _ResultQueue(*_LIMITS_IN_STEPS)
            for result, _ in held.results:
                self.write(result, is_in_step=True, is_news=True)
            self._ranks.own.holds_results = False
            self._ranks.announce()

    def write(self, result: KeptResult, is_in_step: bool, is_news: bool = False) -> None:
        """Write a result to the board, and evict old ones.

        A large result is sent to the other hosts only if they may lack it (`is_news`), or if hosts may still join.
        """
        is_kept = result.values is not None and not any(value.is_sparse for value in result.values)
        size, parts = encode((result.about, is_kept), result.values if result.values and is_kept else ())
        try:
            is_own = not self._board.has(result.name) and self._board.put_parts(result.name, size, parts, is_news=False)
        except OSError, UserError:
            if not is_kept:
                raise
            # Drop the values. Only a restarted rank needs them, and it will report that they are missing.
            self.write(result._replace(values=None), is_in_step, is_news)
            return
        if is_news or size <= LARGE_BYTES or self._ranks.is_elastic:
            # Every rank sends the record, so that no host sees a rank advance before it has received the result.
            self._board.on_change(result.name, RecordChange.PUT)
        if is_own and result.position != START:
            for dropped in self._written[is_in_step].add(result._replace(values=None), size):
                self._board.remove(dropped.name)

    def read(self, name: str) -> tuple[Any, list[Tensor] | None] | None:
        """Return `about` and `values` of a result, or None if it is not on the board."""
        record = self._board.map(name)
        if record is None:
            return None
        (about, is_kept), values = decode(record)
        return about, values if is_kept else None


def _size(result: KeptResult) -> int:
    return sum(value.numel() * value.element_size() for value in result.values or ())
