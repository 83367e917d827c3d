"""Division of a batch among workers: equally, in a fixed ratio, or by their measured speeds.

Every worker computes the split from the same measurements. So this module uses only arithmetic that IEEE 754 defines to
the last bit.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Mapping, Sequence
from functools import lru_cache
from statistics import median
from typing import Literal

from pydantic import BaseModel

SplitOption = Literal["auto", "equal"] | Sequence[float]

_REMEMBERED = 32
_LARGE_CHANGE = 0.25
"""Two measurements in a row that differ by this fraction, and by more than noise explains, replace the earlier ones."""
_SMALLEST_GAIN = 0.03
_SMALLEST_GAIN_S = 0.003
"""A process often waits this long for a CPU, which would otherwise decide the split of a tiny model."""
_NOISE_FACTOR = 4
_SIZES = 32
"""Parts by speed are multiples of 1/32 to 1/64 of an equal part, because a compiled model pays for every new shape."""
_TRIAL_COST = 0.02
"""Fraction of the time that the others may wait for a worker without samples, whose speed is measured again."""
_KEPT_STEPS = 500
"""Steps for which a split stays after another one has proved slower, unless the speeds change."""


class Speed(BaseModel):
    """The measurements of one rank. A *cost* is the seconds for one sample.

    Attributes:
        costs: since the last large change, oldest first.
        outlier: the last cost, if it was far from these.
        jumps: relative differences of successive costs, which show the noise.
        idle_s: time since it last had samples.
    """

    costs: list[float] = []
    outlier: float | None = None
    last: float | None = None
    jumps: list[float] = []
    idle_s: float = 0.0

    @property
    def cost(self) -> float:
        return median(self.costs)

    @property
    def noise(self) -> float:
        return median(self.jumps) if len(self.jumps) > 2 else 0.0

    @property
    def uncertainty(self) -> float:
        """Relative error of `cost` that chance rarely exceeds."""
        count = len(self.costs)
        return max(_LARGE_CHANGE / count, _NOISE_FACTOR * self.noise / math.sqrt(count))

    def add(self, cost: float) -> None:
        """Add a measurement. A single outlier, such as a step with a compilation, has no effect."""
        outlier, self.outlier = self.outlier, None
        level = self.cost if self.costs else cost
        if _difference(cost, level) <= max(_LARGE_CHANGE, _NOISE_FACTOR * self.noise):
            self.costs = [*self.costs, cost][-_REMEMBERED:]
        elif outlier is None or (outlier > level) != (cost > level):
            self.outlier = cost
        else:
            self.costs = [median([level, outlier, cost])] * 2  # the nearer one stands for both
        if self.last is not None:
            self.jumps = [*self.jumps, _difference(cost, self.last)][-_REMEMBERED:]
        self.last = cost
        self.idle_s = 0.0


def _difference(one: float, other: float) -> float:
    return max(one / other, other / one) - 1


class Change(BaseModel):
    """The last change of the split. It is undone if its first two steps are slower than those before.

    That happens if a larger part needs a further pass, and a pass has a high fixed cost.

    Attributes:
        before: the costs that were in effect.
        measured: the costs that have caused it.
        limit_s: time of a step before it, with a margin for noise.
        slower: number of steps since then, all of which have taken longer.
    """

    before: dict[int, float]
    measured: dict[int, float]
    limit_s: float
    slower: int = 0


class SplitState(BaseModel):
    """All that a split by speed depends on. A worker that joins gets it from the others.

    Attributes:
        speeds: by rank.
        in_effect: the costs by which batches are divided now. Without any, the parts are equal.
        kept_steps: further steps in which `change`, which has been undone, is not tried again.
    """

    speeds: dict[int, Speed] = {}
    in_effect: dict[int, float] = {}
    change: Change | None = None
    kept_steps: int = 0


class Split:
    """Decides how many samples each worker computes."""

    def __init__(self, option: SplitOption) -> None:
        self._option = option
        self.state = SplitState()

    def parts(self, samples: int, ranks: Sequence[int], smallest: int = 1) -> list[int]:
        """Return the samples of each rank. A part is 0, or at least `smallest` if there are so many."""
        if self._option != "auto":
            return [*divide(samples, self._fixed_costs(ranks), smallest)]
        parts = [*_by_costs(samples, ranks, self.state.in_effect, smallest)]
        for index, rank in enumerate(ranks):
            if not parts[index] and self._is_trial_due(rank, smallest) and max(parts) >= 2 * smallest:
                parts[parts.index(max(parts))] -= smallest
                parts[index] = smallest
        return parts

    def costs(self, ranks: Sequence[int]) -> tuple[float, ...]:
        """Return the relative time for a sample by which batches are divided now, for each rank."""
        return _filled(ranks, self.state.in_effect) if self._option == "auto" else self._fixed_costs(ranks)

    def _fixed_costs(self, ranks: Sequence[int]) -> tuple[float, ...]:
        if isinstance(self._option, str):
            return (1.0,) * len(ranks)
        ratio = self._option
        shares = [ratio[rank] if rank < len(ratio) else sum(ratio) / len(ratio) for rank in ranks]
        if not any(shares):  # all others have died
            return (1.0,) * len(ranks)
        return tuple(1 / share if share else math.inf for share in shares)

    def _is_trial_due(self, rank: int, smallest: int) -> bool:
        if rank not in self.state.in_effect:
            return False
        speed = self.state.speeds.get(rank)
        if speed is None or not speed.costs:  # it has returned
            return True
        return speed.outlier is not None or _TRIAL_COST * speed.idle_s > smallest * speed.cost

    def observe(
        self, ranks: Sequence[int], samples: Sequence[int], seconds: Sequence[float], smallest: int, step_s: float = 0.0
    ) -> None:
        """Take note of a step, and change the split if that gains more than noise explains.

        Args:
            seconds: of each rank's own work; 0 if they say nothing about its speed.
            step_s: of the step without its all-reduce, if ranks also wait for each other's results.
        """
        state = self.state
        for rank in state.speeds.keys() - {*ranks}:  # it may return on another host
            del state.speeds[rank]
        for rank, count, time in zip(ranks, samples, seconds, strict=True):
            speed = state.speeds.get(rank) or state.speeds.setdefault(rank, Speed())
            if count and time:
                speed.add(time / count)
            else:
                speed.idle_s += max(seconds)
        measured = {rank: state.speeds[rank].cost for rank in ranks if state.speeds[rank].costs}
        if self._option != "auto" or not measured or self._follows_up_change(measured, step_s or max(seconds)):
            return
        if any(count and rank not in measured for rank, count in zip(ranks, samples, strict=True)):
            return  # the first step of a process is not timed
        total, costs = sum(samples), _filled(ranks, measured)
        present, best, equal = (_by_costs(total, ranks, one, smallest) for one in (state.in_effect, measured, {}))
        working = [rank for rank, now, then in zip(ranks, present, best, strict=True) if now or then]
        margin = max([_SMALLEST_GAIN, *(state.speeds[rank].uncertainty for rank in working if rank in measured)])

        def duration(parts: Sequence[int]) -> float:
            return max(part * cost for part, cost in zip(parts, costs, strict=True))

        if duration(equal) <= min((1 + margin / 2) * duration(best), (1 + _SMALLEST_GAIN) * duration(present)):
            in_effect, parts = {}, equal
        elif duration(present) - duration(best) > max(margin * duration(best), _SMALLEST_GAIN_S):
            in_effect, parts = measured, best
        else:
            return
        if parts != present:
            limit_s = (1 + _SMALLEST_GAIN) * step_s if step_s else (1 + margin) * duration(present)
            state.change = Change(before=state.in_effect, measured=measured, limit_s=limit_s)
        state.in_effect = in_effect

    def _follows_up_change(self, measured: Mapping[int, float], step_s: float) -> bool:
        """Undo the last change if it has made the steps slower. Return whether the split must stay as it is then."""
        state, change = self.state, self.state.change
        if change is None:
            return False
        if measured.keys() != change.measured.keys():
            stays = False
        elif state.kept_steps:
            state.kept_steps -= 1
            differences = (_difference(cost, change.measured[rank]) for rank, cost in measured.items())
            stays = state.kept_steps > 0 and max(differences) <= _LARGE_CHANGE
        else:
            change.slower += 1
            stays = step_s > change.limit_s
            if stays and change.slower == 2:
                state.in_effect, state.kept_steps = change.before, _KEPT_STEPS
                for rank, cost in change.measured.items():
                    state.speeds[rank].costs, state.speeds[rank].outlier = [cost], None
        if not stays:
            state.change, state.kept_steps = None, 0
        return stays

    def idle(self, samples: int, ranks: Sequence[int], smallest: int) -> set[int]:
        """Return the ranks that get no samples because they are too slow."""
        parts = _by_costs(samples, ranks, self.state.in_effect, smallest)
        return {rank for rank, part in zip(ranks, parts, strict=True) if not part and rank in self.state.in_effect}

    def samples_per_second(self, rank: int) -> float | None:
        """Return the speed of a rank's own work, or None if it has not been measured."""
        speed = self.state.speeds.get(rank)
        return 1 / speed.cost if speed is not None and speed.costs else None


def _filled(ranks: Sequence[int], costs: Mapping[int, float]) -> tuple[float, ...]:
    """Return the cost of each rank. A new one counts as a typical one."""
    typical = median(costs.values()) if costs else 1.0
    return tuple(costs.get(rank, typical) for rank in ranks)


def _by_costs(samples: int, ranks: Sequence[int], costs: Mapping[int, float], smallest: int) -> tuple[int, ...]:
    unit = 1 << max(0, (samples // (_SIZES * len(ranks))).bit_length() - 1) if costs else 1
    return divide(samples, _filled(ranks, costs), smallest, unit)


@lru_cache(maxsize=16)
def divide(samples: int, costs: tuple[float, ...], smallest: int = 1, unit: int = 1) -> tuple[int, ...]:
    """Return the parts with which the last worker ends early: each `unit` goes to the one that would end it first."""
    first = max(unit, smallest)
    # No split ends before this time, so what a worker can do until then needs no search.
    earliest_end = samples / math.fsum(1 / cost for cost in costs)
    possible = [int(earliest_end / cost) for cost in costs]
    parts = [count - (count - first) % unit if count >= first else 0 for count in possible]
    ends = [((parts[index] + unit if parts[index] else first) * cost, index) for index, cost in enumerate(costs)]
    heapq.heapify(ends)
    left = samples - sum(parts)
    while left:
        _, index = heapq.heappop(ends)
        if not parts[index] and left < min(smallest, samples):
            continue
        taken = min(left, unit if parts[index] else first)
        parts[index] += taken
        left -= taken
        heapq.heappush(ends, ((parts[index] + unit) * costs[index], index))
    return tuple(parts)


def gaps(samples: int, covered: Sequence[range]) -> list[range]:
    """Return the ranges of a batch that are not in `covered`, whose ranges do not overlap."""
    found, start = [], 0
    for part in [*sorted(covered, key=lambda part: part.start), range(samples, samples)]:
        if part.start > start:
            found.append(range(start, part.start))
        start = part.stop
    return found


def passes(part: range, largest: int | None, smallest: int) -> list[range]:
    """Cut a part into few passes of nearly equal size. `smallest` has priority over `largest`."""
    if not part:
        return []
    count = max(1, min(-(-len(part) // (largest or len(part))), len(part) // smallest))
    return [part[len(part) * index // count : len(part) * (index + 1) // count] for index in range(count)]
