"""Per-rank statistics for the terminal and the metrics: throughput, batch share, waiting time and failures."""

import math
from collections import Counter, defaultdict, deque
from collections.abc import Mapping
from statistics import fmean, median, stdev

from gosgd.extras.run.synchronous.step.reports import StepReport

_COMPARED_STEPS = 3
_MIN_ALL_REDUCE_STEPS, _MIN_ALL_REDUCE_S = 20, 10.0
"""Minimum training duration, in steps and seconds, before the all-reduce's share of the step time is reported."""
_SLOW_FACTOR, _MIN_LOST_S = 1.2, 0.3
"""A rank counts as slow if it takes this many times as long as the fastest, and has lost this many seconds in total."""
_MIN_TIMED_STEPS = 10
_MAX_REPORTED_RANKS = 3
_STEPS_PER_MEASUREMENT, _MAX_MEASUREMENTS = 3, 256
_MAX_RELATIVE_ERROR = 0.05
_SHORTEST_STEP_S = 0.15
"""No estimate is given for shorter steps, because gosgd's own overhead of a few milliseconds would distort it."""


class Comparison:
    """Estimates torchrun's time by replacing each load-balanced step's duration with that of the latest even split."""

    def __init__(self) -> None:
        self._equal: deque[float] = deque(maxlen=_STEPS_PER_MEASUREMENT)
        self._measurements: deque[list[float]] = deque(maxlen=_MAX_MEASUREMENTS)
        self._moved: deque[tuple[int, float]] = deque(maxlen=2)
        self._seconds = 0.0
        self._is_complete = True

    def add(self, step_s: float, has_moved: bool) -> None:
        """Add a step to the estimate. A step with an even split also serves as a baseline measurement."""
        if not has_moved:
            self._equal.append(step_s)
            self._seconds += step_s
            return
        if self._equal:
            self._measurements.append(list(self._equal))
            self._equal.clear()
            self._moved.append((0, 0.0))
        if not self._measurements:
            self._is_complete = False
            return
        steps, seconds = self._moved[-1]
        self._moved[-1] = steps + 1, seconds + step_s
        self._seconds += fmean(self._measurements[-1])

    def equal_seconds(self) -> float | None:
        """Return the estimated total time with an even split, or None if no reliable estimate is possible."""
        if len(self._measurements) < 2 or not self._is_complete:
            return None
        means, steps = list(map(fmean, self._measurements)), [one for times in self._measurements for one in times]
        error_s = max(2 * stdev(times) / math.sqrt(len(times)) for times in (means, steps))
        # A speed change since the last even-split measurement is visible only in the load-balanced steps.
        before_s, after_s = (seconds / count for count, seconds in self._moved)
        is_steady = max(error_s / fmean(means), abs(after_s / before_s - 1)) <= _MAX_RELATIVE_ERROR
        return self._seconds if is_steady and fmean(means) >= _SHORTEST_STEP_S else None


class _UsualTime:
    """Estimates how long a rank would take for its own batch, from its time for a load-balanced batch.

    Step time is not proportional to batch size, because a step has fixed costs. The estimate is therefore calibrated
    with the steps just before and after load balancing starts.
    """

    def __init__(self) -> None:
        self.seconds = 0.0
        self._before: deque[float] = deque(maxlen=_COMPARED_STEPS)
        self._after: list[float] = []

    def add(self, seconds: float, fraction: float) -> None:
        """Update the estimate from a step in which the rank has computed `fraction` times its own batch."""
        self.seconds = seconds / fraction
        if fraction == 1:
            self._before.append(seconds)
            self._after.clear()
        elif self._before:
            self._after = [*self._after, self.seconds][:_COMPARED_STEPS]
            self.seconds *= median(self._before) / median(self._after)


class JobStatistics:
    """Timings of all ranks. Steps that include an evaluation, a start-up or a membership change are not timed.

    Attributes:
        deaths: number of failures of each rank.
        parts: number of samples that each rank computed in the last step; empty if unknown.
    """

    def __init__(self) -> None:
        self.deaths: Counter[int] = Counter()
        self.parts: dict[int, int] = {}
        self._work_s: dict[int, float] = defaultdict(float)
        self._waited_s: dict[int, float] = defaultdict(float)
        self._data_s: dict[int, float] = defaultdict(float)
        self._computation_s: dict[int, float] = defaultdict(float)
        self._samples: Counter[int] = Counter()
        self._rank_steps: Counter[int] = Counter()
        self._left_out: Counter[int] = Counter()
        self._lacking_steps: Counter[int] = Counter()
        self._usual: dict[int, _UsualTime] = defaultdict(_UsualTime)
        self._steps = self._initial_ranks = 0
        self._seconds = self._link_s = 0.0
        self._comparison = Comparison()

    def add(self, reports: Mapping[int, StepReport], batches: Mapping[int, float], initial_ranks: int) -> None:
        """Add a step's timings. `batches` is each rank's workload, as a multiple of the script's batch size."""
        own = [one.samples for rank, one in reports.items() if rank < initial_ranks]
        usual, self._initial_ranks = sum(own) / len(own), initial_ranks
        self.parts = parts = {rank: round(usual * batches[rank]) for rank in reports}
        for rank in set(range(initial_ranks)) - reports.keys():
            self._left_out[rank] += round(usual)
            self._lacking_steps[rank] += 1
        if not all(one.seconds for one in reports.values()):
            return
        step_s = min(one.whole_s for one in reports.values())
        for rank, one in reports.items():
            self._work_s[rank] += one.seconds
            self._waited_s[rank] += max(0.0, step_s - one.seconds)
            self._samples[rank] += parts[rank]
            self._rank_steps[rank] += 1
            self._usual[rank].add(one.seconds, batches[rank] or 1.0)
            self._data_s[rank] += one.data_s
            self._computation_s[rank] += max(0.0, self._usual[rank].seconds - one.data_s)
        # The all-reduce's time. It comes out negative if the slowest rank started its step earlier than the others.
        rest_s = step_s - max(one.seconds for one in reports.values())
        self._steps += 1
        self._seconds += step_s
        self._link_s += max(0.0, rest_s)
        self._comparison.add(step_s, has_moved=any(batches.get(rank) != 1 for rank in range(initial_ranks)))

    @property
    def link_fraction(self) -> float:
        """The fraction of the time in which even the slowest rank waits for the all-reduce; 0 until measured."""
        return (
            self._link_s / self._seconds
            if self._steps >= _MIN_ALL_REDUCE_STEPS and self._seconds >= _MIN_ALL_REDUCE_S
            else 0.0
        )

    def figures(self, rank: int) -> dict[str, float | None]:
        """Return a rank's load-balancing metrics, under the same names as in a YAML job."""
        speed = self._samples[rank] / self._work_s[rank] if self._samples[rank] else None
        return {"part": self.parts.get(rank), "speed": speed, "waited_s": self._waited_s[rank]}

    def _slow_ranks(self) -> list[str]:
        """Return a message for each of the slowest ranks that says whether data loading or computation is the cause."""
        steps = {rank: count for rank, count in self._rank_steps.items() if count >= _MIN_TIMED_STEPS}
        times = {rank: (self._data_s[rank] / count, self._computation_s[rank] / count) for rank, count in steps.items()}
        order = sorted((rank for rank in times if rank < self._initial_ranks), key=lambda rank: sum(times[rank]))
        lines = []
        for rank in order[:0:-1][:_MAX_REPORTED_RANKS]:
            (data_s, computation_s), (least_data_s, least_computation_s) = times[rank], times[order[0]]
            least_s = least_data_s + least_computation_s
            if data_s + computation_s > max(_SLOW_FACTOR * least_s, least_s + _MIN_LOST_S / steps[rank]):
                cause = "data" if data_s - least_data_s > computation_s - least_computation_s else "computation"
                lines.append(
                    f"rank {rank} is slow in its {cause}: a step needs {1000 * data_s:,.0f} ms for data loading and"
                    f" {1000 * computation_s:,.0f} ms for computation, whereas rank {order[0]} needs"
                    f" {1000 * least_data_s:,.0f} and {1000 * least_computation_s:,.0f} ms"
                )
        return lines

    def lines(self) -> list[str]:
        lines = []
        for rank in sorted({*self._rank_steps, *self.deaths}):
            facts = []
            if steps := self._rank_steps[rank]:
                work_s, samples = self._work_s[rank], self._samples[rank]
                facts.append(f"{samples / work_s:,.0f} samples/s" if samples else f"{steps / work_s:,.1f} steps/s")
                facts.append(f"{samples / self._samples.total():.0%} of the samples" if samples else "an even share")
                facts.append(f"waited {self._waited_s[rank]:.1f} s")
            deaths = self.deaths[rank]
            facts.append(f"{deaths} failure{'s' * (deaths > 1)}" if deaths else "no failure")
            lines.append(f"rank {rank}: {', '.join(facts)}")
        lines += self._slow_ranks()
        for rank, steps in sorted(self._lacking_steps.items()):
            what = f"{self._left_out[rank]:,} samples" if self._left_out[rank] else "the samples"
            lines.append(f"the job skipped {what} of rank {rank}, in {steps:,} step{'s' * (steps > 1)}")
        if self._steps:
            line = f"{self._steps:,} timed steps took {self._seconds:.1f} s"
            if (equal_s := self._comparison.equal_seconds()) is not None:
                line += f"; torchrun would need about {equal_s:.1f} s for them"
            lines.append(
                line + ("; under torchrun each worker failure would have stopped all workers" if self.deaths else "")
            )
        return lines
