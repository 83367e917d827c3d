"""Detects the period of a communication schedule that is given as a function of the step."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass
from typing import Generic, Protocol, TypeVar

from gosgd.utils.errors import UserError

MAX_MIXING_OPS = 10_000
_MAX_STEPS_PER_OP = 10
"""Steps without an exchange are cheap to inspect, so the step limit is this multiple of the operation limit."""
_MAX_CHANGES = 2000
"""Limit on how often the matrix may change. It stops the search early for random schedules, which are slow to build."""
_MAX_ENTRIES = 30_000_000
"""Limit on the total number of matrix entries inspected, which bounds time and memory with many workers."""
_MIN_MIXING_OPS = 64
_MIN_REPETITIONS = 3
"""Number of times that a pattern must repeat to count as the period."""


class ScheduleEndedError(UserError):
    """A communication schedule has no entry for a step. This is harmless if training ends before that step."""


class ComparableOp(Protocol):
    """The part of `MixingOp` that period detection uses."""

    @property
    def key(self) -> Hashable: ...

    @property
    def entries(self) -> int: ...

    @property
    def is_identity(self) -> bool: ...


MixingOpT = TypeVar("MixingOpT", bound=ComparableOp)


@dataclass(frozen=True)
class ExchangeSequence(Generic[MixingOpT]):
    """The exchanges in one period of a schedule, or all inspected exchanges if the schedule is not periodic.

    Attributes:
        intervals: number of steps from each exchange to the next, or to the end of the search.
        steps: length of the period, or of the search if there is no period.
        searched: number of steps inspected, or None if the period was given.
    """

    moves: Sequence[MixingOpT]
    intervals: Sequence[int]
    steps: int
    is_periodic: bool
    searched: int | None


def exchanges_in_period(
    op_at: Callable[[int], MixingOpT | None], steps: Iterable[int], period: int
) -> ExchangeSequence[MixingOpT]:
    """Return the exchanges in the first period. `steps` lists the candidate steps in ascending order."""
    op_by_step = {step: op_at(step) for step in itertools.takewhile(lambda step: step < period, steps)}
    ops = {step: op for step, op in op_by_step.items() if op is not None and not op.is_identity}
    return ExchangeSequence(list(ops.values()), _intervals(ops, period + min(ops, default=0)), period, True, None)


def search(
    op_at: Callable[[int], MixingOpT | None], steps: Iterable[int], most_moves: int
) -> ExchangeSequence[MixingOpT]:
    """Inspect a prefix of `steps`, which must be ascending, and return the exchanges of the shortest period."""
    ops: dict[int, MixingOpT] = {}
    unique_ops: dict[Hashable, MixingOpT] = {}
    searched = count = changes = entries = 0
    last_key: Hashable = None
    with contextlib.suppress(ScheduleEndedError):
        for step in itertools.islice(steps, _MAX_STEPS_PER_OP * most_moves):
            op = op_at(step)
            searched = step + 1
            if op is None:
                continue
            if not op.is_identity:
                ops[step] = unique_ops.setdefault(op.key, op)
            count += 1
            changes += op.key != last_key
            last_key = op.key
            entries += op.entries
            is_too_large = entries > _MAX_ENTRIES and count >= _MIN_MIXING_OPS
            if is_too_large or count >= most_moves or changes >= _MAX_CHANGES:
                break
    seen, intervals = list(ops.values()), _intervals(ops, searched)
    # The end of the search truncates the last interval, so it may be shorter than the period predicts.
    length = _shortest_period([(op.key, interval) for op, interval in zip(seen[:-1], intervals, strict=False)])
    if 0 < _MIN_REPETITIONS * length <= len(seen):
        tail_matches = seen[-1] is seen[-1 - length] and intervals[-1] <= intervals[-1 - length]
        if tail_matches:
            return ExchangeSequence(seen[:length], intervals[:length], sum(intervals[:length]), True, searched)
    return ExchangeSequence(seen, intervals, searched, False, searched)


def _intervals(steps: Iterable[int], end: int) -> list[int]:
    return [later - earlier for earlier, later in itertools.pairwise([*steps, end])]


def _shortest_period(items: Sequence[Hashable]) -> int:
    """Return the smallest p with items[i + p] == items[i] for all i, using the Knuth-Morris-Pratt prefix function."""
    borders = [0]  # borders[i] is the length of the longest proper prefix of items[: i + 1] that is also its suffix
    for item in items[1:]:
        border = borders[-1]
        while border and item != items[border]:
            border = borders[border - 1]
        borders.append(border + (item == items[border]))
    return len(items) - borders[-1]
