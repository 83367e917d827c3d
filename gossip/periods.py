"""Detects the period of a communication schedule that is given as a function of the step."""

import contextlib
import itertools
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

from gosgd.utils.errors import UserError

MAX_MIXING_OPS = 10_000
_MAX_STEPS_PER_OP = 10
"""Period detection scans this many steps per operation in its budget, because steps without mixing are cheap."""
_MAX_MATRIX_CHANGES = 2000
"""Period detection gives up after the matrix has changed this often, because random matrices are slow to generate."""
_MAX_MATRIX_ENTRIES = 30_000_000
"""Limit on the total number of matrix entries inspected, which bounds time and memory with many workers."""
_MIN_MIXING_OPS = 64
_MIN_PERIOD_REPETITIONS = 3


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


@dataclass(frozen=True)
class ExchangeSequence[MixingOpT: ComparableOp]:
    """The exchanges in one period of a schedule, or all inspected exchanges if the schedule is not periodic.

    Attributes:
        intervals: number of steps from each exchange to the next, or to the last inspected step.
        steps: length of the period in steps, or the number of inspected steps if there is no period.
        searched: number of steps inspected to find the period, or None if the period was known in advance.
    """

    moves: Sequence[MixingOpT]
    intervals: Sequence[int]
    steps: int
    is_periodic: bool
    searched: int | None


def exchanges_in_period[MixingOpT: ComparableOp](
    op_at: Callable[[int], MixingOpT | None], steps: Iterable[int], period: int
) -> ExchangeSequence[MixingOpT]:
    """Return the exchanges within the first `period` steps. `steps` lists, in order, the steps that may have one."""
    op_by_step = {step: op_at(step) for step in itertools.takewhile(lambda step: step < period, steps)}
    ops = {step: op for step, op in op_by_step.items() if op is not None and not op.is_identity}
    return ExchangeSequence(list(ops.values()), _step_gaps(ops, period + min(ops, default=0)), period, True, None)


def detect_period[MixingOpT: ComparableOp](
    op_at: Callable[[int], MixingOpT | None], steps: Iterable[int], most_moves: int
) -> ExchangeSequence[MixingOpT]:
    """Scan up to `most_moves` mixing operations at the ascending `steps`, and return the shortest repeating cycle."""
    op_by_step: dict[int, MixingOpT] = {}
    unique_ops: dict[Hashable, MixingOpT] = {}
    num_steps = num_ops = num_changes = num_entries = 0
    last_key: Hashable = None
    with contextlib.suppress(ScheduleEndedError):
        for step in itertools.islice(steps, _MAX_STEPS_PER_OP * most_moves):
            op = op_at(step)
            num_steps = step + 1
            if op is None:
                continue
            if not op.is_identity:
                op_by_step[step] = unique_ops.setdefault(op.key, op)
            num_ops += 1
            num_changes += op.key != last_key
            last_key = op.key
            num_entries += op.entries
            is_too_large = num_entries > _MAX_MATRIX_ENTRIES and num_ops >= _MIN_MIXING_OPS
            if is_too_large or num_ops >= most_moves or num_changes >= _MAX_MATRIX_CHANGES:
                break
    op_list, intervals = list(op_by_step.values()), _step_gaps(op_by_step, num_steps)
    # Leave out the last exchange, because the interval after it was cut short when the search ended.
    period_ops = _shortest_period([(op.key, interval) for op, interval in zip(op_list[:-1], intervals, strict=False)])
    if 0 < _MIN_PERIOD_REPETITIONS * period_ops <= len(op_list):
        tail_matches = op_list[-1] is op_list[-1 - period_ops] and intervals[-1] <= intervals[-1 - period_ops]
        if tail_matches:
            return ExchangeSequence(
                op_list[:period_ops], intervals[:period_ops], sum(intervals[:period_ops]), True, num_steps
            )
    return ExchangeSequence(op_list, intervals, num_steps, False, num_steps)


def _step_gaps(steps: Iterable[int], end: int) -> list[int]:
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
