"""Load balancing: splits a global batch among workers evenly, in a fixed ratio or by measured speed.

Every worker must compute the same split from the same measurements, so this module uses only arithmetic that is bitwise
reproducible under IEEE 754.
"""

import heapq
import math
from collections.abc import Mapping, Sequence
from functools import lru_cache
from statistics import median
from typing import Literal

from pydantic import BaseModel

SplitOption = Literal["auto", "equal"] | Sequence[float]

_HISTORY_SIZE = 32
_SPEED_CHANGE_THRESHOLD = 0.25
"""If two timings in a row differ from a worker's median by more than this fraction, its older timings are dropped."""
_MIN_SPEEDUP = 0.03
_MIN_SAVING_S = 0.003
"""Rebalance only if it saves this many seconds per step. For tiny models, smaller gains are just timing noise."""
_NOISE_FACTOR = 4
_SPLIT_RESOLUTION = 32
"""Local batch sizes are multiples of 1/64 to 1/32 of their mean, because every new input shape costs a recompile."""
_PROBE_TIME_FRACTION = 0.02
"""Fraction of training time that may be spent re-measuring a worker that is too slow to get samples."""
_COOLDOWN_STEPS = 500
"""Steps to wait before rebalancing again after an attempt slowed training, unless the workers' speeds change."""


class Speed(BaseModel):
    """History of one rank's measured time per sample."""

    costs: list[float] = []  # seconds per sample since the last large change in speed, oldest first
    outlier: float | None = None  # the latest measurement, if it was far from the median
    last: float | None = None  # the latest time per sample, in seconds
    jumps: list[float] = []  # relative differences between consecutive measurements, used to estimate noise
    idle_s: float = 0.0  # time since the rank last received samples

    @property
    def cost(self) -> float:
        return median(self.costs)

    @property
    def noise(self) -> float:
        return median(self.jumps) if len(self.jumps) > 2 else 0.0

    @property
    def uncertainty(self) -> float:
        """Approximate upper bound on the relative error of `cost` due to timing noise."""
        count = len(self.costs)
        return max(_SPEED_CHANGE_THRESHOLD / count, _NOISE_FACTOR * self.noise / math.sqrt(count))

    def add(self, cost: float) -> None:
        """Add a measurement. A single outlier, such as a step with a compilation, has no effect."""
        outlier, self.outlier = self.outlier, None
        baseline = self.cost if self.costs else cost
        if _relative_difference(cost, baseline) <= max(_SPEED_CHANGE_THRESHOLD, _NOISE_FACTOR * self.noise):
            self.costs = [*self.costs, cost][-_HISTORY_SIZE:]
        elif outlier is None or (outlier > baseline) != (cost > baseline):
            self.outlier = cost
        else:
            # Two consecutive outliers indicate a real speed change. Restart the history from the milder one.
            self.costs = [median([baseline, outlier, cost])] * 2
        if self.last is not None:
            self.jumps = [*self.jumps, _relative_difference(cost, self.last)][-_HISTORY_SIZE:]
        self.last = cost
        self.idle_s = 0.0


def _relative_difference(a: float, b: float) -> float:
    return max(a / b, b / a) - 1


class SplitChange(BaseModel):
    """The latest change of the local batch sizes, which is reverted if the next two steps are slower than before.

    A slowdown can happen when a larger local batch needs an extra micro-batch with a high fixed cost.
    """

    before: dict[int, float]  # seconds per sample by rank, from which the previous batch sizes were computed
    measured: dict[int, float]  # seconds per sample by rank, measured when the batch sizes were changed
    limit_s: float  # steps longer than this count as slower: the previous step time plus a noise margin
    slower: int = 0  # number of consecutive slower steps since the rebalancing


class SplitState(BaseModel):
    """The load balancer's full state, which is sent to joining workers."""

    speeds: dict[int, Speed] = {}
    in_effect: dict[int, float] = {}  # seconds per sample by rank, which set the batch sizes; empty for equal sizes
    change: SplitChange | None = None
    kept_steps: int = 0  # remaining cooldown steps before a reverted rebalancing may be retried


class Split:
    """Decides how many samples each worker computes."""

    def __init__(self, option: SplitOption) -> None:
        self._option = option
        self.state = SplitState()

    def parts(self, samples: int, ranks: Sequence[int], smallest: int = 1) -> list[int]:
        """Return each rank's local batch size: either 0 or, if the batch is large enough, at least `smallest`."""
        if self._option != "auto":
            return [*divide(samples, self._fixed_costs(ranks), smallest)]
        batch_sizes = [*_split_by_costs(samples, ranks, self.state.in_effect, smallest)]
        for index, rank in enumerate(ranks):
            if not batch_sizes[index] and self._is_probe_due(rank, smallest) and max(batch_sizes) >= 2 * smallest:
                batch_sizes[batch_sizes.index(max(batch_sizes))] -= smallest
                batch_sizes[index] = smallest
        return batch_sizes

    def costs(self, ranks: Sequence[int]) -> tuple[float, ...]:
        """Return each rank's relative time per sample, from which its current local batch size is computed."""
        return _fill_missing_costs(ranks, self.state.in_effect) if self._option == "auto" else self._fixed_costs(ranks)

    def _fixed_costs(self, ranks: Sequence[int]) -> tuple[float, ...]:
        if isinstance(self._option, str):
            return (1.0,) * len(ranks)
        ratio = self._option
        shares = [ratio[rank] if rank < len(ratio) else sum(ratio) / len(ratio) for rank in ranks]
        if not any(shares):  # only workers with a ratio of 0 are left
            return (1.0,) * len(ranks)
        return tuple(1 / share if share else math.inf for share in shares)

    def _is_probe_due(self, rank: int, min_batch: int) -> bool:
        if rank not in self.state.in_effect:
            return False
        speed = self.state.speeds.get(rank)
        if speed is None or not speed.costs:  # the worker has rejoined and has no measurements yet
            return True
        return speed.outlier is not None or _PROBE_TIME_FRACTION * speed.idle_s > min_batch * speed.cost

    def observe(
        self, ranks: Sequence[int], samples: Sequence[int], seconds: Sequence[float], smallest: int, step_s: float = 0.0
    ) -> None:
        """Record a step's timings, and rebalance if the expected speed-up exceeds the timing noise.

        Args:
            seconds: each rank's compute time; 0 if the step was not timed.
            step_s: step time excluding the all-reduce, for models in which ranks also wait for each other mid-step.
        """
        state = self.state
        for rank in state.speeds.keys() - {*ranks}:  # a departed rank may rejoin on different hardware
            del state.speeds[rank]
        for rank, count, elapsed_s in zip(ranks, samples, seconds, strict=True):
            speed = state.speeds.get(rank) or state.speeds.setdefault(rank, Speed())
            if count and elapsed_s:
                speed.add(elapsed_s / count)
            else:
                speed.idle_s += max(seconds)
        measured_costs = {rank: state.speeds[rank].cost for rank in ranks if state.speeds[rank].costs}
        if (
            self._option != "auto"
            or not measured_costs
            or self._review_last_rebalance(measured_costs, step_s or max(seconds))
        ):
            return
        if any(count and rank not in measured_costs for rank, count in zip(ranks, samples, strict=True)):
            return  # a new worker has no timing yet, because its first step is not measured
        total_samples, costs = sum(samples), _fill_missing_costs(ranks, measured_costs)
        current_split, best_split, even_split = (
            _split_by_costs(total_samples, ranks, rank_costs, smallest)
            for rank_costs in (state.in_effect, measured_costs, {})
        )
        active_ranks = [
            rank
            for rank, old_size, new_size in zip(ranks, current_split, best_split, strict=True)
            if old_size or new_size
        ]
        margin = max(
            [_MIN_SPEEDUP, *(state.speeds[rank].uncertainty for rank in active_ranks if rank in measured_costs)]
        )

        def step_time(batch_sizes: Sequence[int]) -> float:
            return max(size * cost for size, cost in zip(batch_sizes, costs, strict=True))

        if step_time(even_split) <= min(
            (1 + margin / 2) * step_time(best_split), (1 + _MIN_SPEEDUP) * step_time(current_split)
        ):
            new_costs, batch_sizes = {}, even_split
        elif step_time(current_split) - step_time(best_split) > max(margin * step_time(best_split), _MIN_SAVING_S):
            new_costs, batch_sizes = measured_costs, best_split
        else:
            return
        if batch_sizes != current_split:
            limit_s = (1 + _MIN_SPEEDUP) * step_s if step_s else (1 + margin) * step_time(current_split)
            state.change = SplitChange(before=state.in_effect, measured=measured_costs, limit_s=limit_s)
        state.in_effect = new_costs

    def _review_last_rebalance(self, measured: Mapping[int, float], step_s: float) -> bool:
        """Undo the last batch size change if it slowed training. Return True during its trial or the cooldown."""
        state, change = self.state, self.state.change
        if change is None:
            return False
        if measured.keys() != change.measured.keys():
            on_hold = False
        elif state.kept_steps:
            state.kept_steps -= 1
            differences = (_relative_difference(cost, change.measured[rank]) for rank, cost in measured.items())
            on_hold = state.kept_steps > 0 and max(differences) <= _SPEED_CHANGE_THRESHOLD
        else:
            change.slower += 1
            on_hold = step_s > change.limit_s
            if on_hold and change.slower == 2:
                state.in_effect, state.kept_steps = change.before, _COOLDOWN_STEPS
                for rank, cost in change.measured.items():
                    state.speeds[rank].costs, state.speeds[rank].outlier = [cost], None
        if not on_hold:
            state.change, state.kept_steps = None, 0
        return on_hold

    def idle(self, samples: int, ranks: Sequence[int], smallest: int) -> set[int]:
        """Return the ranks that get no samples because they are too slow."""
        batch_sizes = _split_by_costs(samples, ranks, self.state.in_effect, smallest)
        return {
            rank for rank, size in zip(ranks, batch_sizes, strict=True) if not size and rank in self.state.in_effect
        }

    def samples_per_second(self, rank: int) -> float | None:
        """Return a rank's throughput excluding communication, or None if it has not been measured."""
        speed = self.state.speeds.get(rank)
        return 1 / speed.cost if speed is not None and speed.costs else None


def _fill_missing_costs(ranks: Sequence[int], costs: Mapping[int, float]) -> tuple[float, ...]:
    """Return each rank's time per sample, using the median for ranks without a measurement."""
    median_cost = median(costs.values()) if costs else 1.0
    return tuple(costs.get(rank, median_cost) for rank in ranks)


def _split_by_costs(samples: int, ranks: Sequence[int], costs: Mapping[int, float], min_batch: int) -> tuple[int, ...]:
    granularity = 1 << max(0, (samples // (_SPLIT_RESOLUTION * len(ranks))).bit_length() - 1) if costs else 1
    return divide(samples, _fill_missing_costs(ranks, costs), min_batch, granularity)


@lru_cache(maxsize=16)
def divide(samples: int, costs: tuple[float, ...], smallest: int = 1, unit: int = 1) -> tuple[int, ...]:
    """Return the local batch sizes that minimize the step time, given each worker's time per sample (`costs`).

    Samples are assigned greedily, `unit` at a time, to the worker that would finish them first.
    """
    min_size = max(unit, smallest)
    # Start from the ideal fractional split, rounded down, so that the greedy loop only assigns the remainder.
    ideal_step_time = samples / math.fsum(1 / cost for cost in costs)
    capacities = [int(ideal_step_time / cost) for cost in costs]
    batch_sizes = [count - (count - min_size) % unit if count >= min_size else 0 for count in capacities]
    finish_times = [
        ((batch_sizes[index] + unit if batch_sizes[index] else min_size) * cost, index)
        for index, cost in enumerate(costs)
    ]
    heapq.heapify(finish_times)
    remaining = samples - sum(batch_sizes)
    while remaining:
        _, index = heapq.heappop(finish_times)
        if not batch_sizes[index] and remaining < min(smallest, samples):
            continue
        increment = min(remaining, unit if batch_sizes[index] else min_size)
        batch_sizes[index] += increment
        remaining -= increment
        heapq.heappush(finish_times, ((batch_sizes[index] + unit) * costs[index], index))
    return tuple(batch_sizes)


def uncovered_ranges(samples: int, covered: Sequence[range]) -> list[range]:
    """Return the sample ranges missing from `covered`, which must be disjoint ranges."""
    missing_ranges, start = [], 0
    for span in [*sorted(covered, key=lambda span: span.start), range(samples, samples)]:
        if span.start > start:
            missing_ranges.append(range(start, span.start))
        start = span.stop
    return missing_ranges


def split_into_micro_batches(part: range, max_batch: int | None, smallest: int) -> list[range]:
    """Split a range into the fewest near-equal micro-batches. The minimum size takes priority over the maximum."""
    if not part:
        return []
    count = max(1, min(-(-len(part) // (max_batch or len(part))), len(part) // smallest))
    return [part[len(part) * index // count : len(part) * (index + 1) // count] for index in range(count)]
