"""The results of earlier operations, which a restarted script needs to arrive where the others are."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple

from torch import Tensor

from gosgd.extras.run.ranks.board import LARGE_BYTES, RecordChange
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.ranks.status import START, Position
from gosgd.extras.run.ranks.tensor_records import decode, encode
from gosgd.utils.errors import UserError

_IN_STEPS = 4 * 2**20, 2**12
_ELSEWHERE = 2**30, 2**18
"""The bytes that a rank keeps, and the least that a result counts as. All from before the training stay, and all of the
present position."""
_ON_DEVICE_BYTES = 2**14
"""A larger result is held in host memory. For a smaller one, the copy would only add a wait for the device."""


class KeptResult(NamedTuple):
    """The result of one operation.

    Attributes:
        name: of its record.
        about: the name of the operation, and what else a replay must know.
        values: None if they are not the same on all ranks, or are not kept.
    """

    name: str
    position: Position
    about: Any
    values: Sequence[Tensor] | None


class _Queue:
    """The newest results that fit into some bytes."""

    def __init__(self, capacity: int, smallest: int) -> None:
        self._room = capacity
        self._smallest = smallest
        self.results: deque[tuple[KeptResult, int]] = deque()

    def add(self, result: KeptResult, size: int) -> list[KeptResult]:
        """Add a result, and return those that no longer fit."""
        size = max(size, self._smallest)
        self.results.append((result, size))
        self._room -= size
        dropped = []
        while self._room < 0 and self.results[0][0].position != result.position:
            oldest, size = self.results.popleft()
            self._room += size
            dropped.append(oldest)
        return dropped

    def drop_before(self, position: Position) -> list[KeptResult]:
        """Remove and return the results of earlier positions, up to the first of a `send` or `recv`."""
        dropped = []
        while self.results and self.results[0][0].position < position and self.results[0][0].name.startswith("result-"):
            oldest, size = self.results.popleft()
            self._room += size
            dropped.append(oldest)
        return dropped


class KeptResults:
    """Writes results to the board. Those of the steps stay in this process until a rank is lost.

    Attributes:
        spare: large tensors of the results that were dropped last, whose memory the next operation can use.
    """

    def __init__(self, ranks: Ranks) -> None:
        self._ranks = ranks
        self._board = ranks.board
        self.spare: list[Tensor] = []
        self._held = _Queue(*_IN_STEPS)
        self._written = {True: _Queue(*_IN_STEPS), False: _Queue(*_ELSEWHERE)}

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
        """Remove the results of collective operations before a position."""
        self._reuse(self._held.drop_before(position))
        for queue in self._written.values():
            for result in queue.drop_before(position):
                self._board.remove(result.name)

    def publish(self) -> None:
        """Write the results that this process holds."""
        if self._ranks.own.holds_results:
            held, self._held = self._held, _Queue(*_IN_STEPS)
            for result, _ in held.results:
                self.write(result, is_in_step=True, is_news=True)
            self._ranks.own.holds_results = False
            self._ranks.announce()

    def write(self, result: KeptResult, is_in_step: bool, is_news: bool = False) -> None:
        """Write a result, and remove old ones.

        Args:
            is_news: whether the ranks of another host lack it. Otherwise a large one does not go there again.
        """
        is_kept = result.values is not None and not any(value.is_sparse for value in result.values)
        size, parts = encode((result.about, is_kept), result.values if result.values and is_kept else ())
        try:
            is_own = not self._board.has(result.name) and self._board.put_parts(result.name, size, parts, is_news=False)
        except (OSError, UserError):
            if not is_kept:
                raise
            # Only a restarted rank needs the values, and it reports that they have not been kept.
            self.write(result._replace(values=None), is_in_step, is_news)
            return
        if is_news or size <= LARGE_BYTES or self._ranks.is_elastic:
            # Every rank sends it, so that no host sees a rank go on before it has the result.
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
