"""Statistics for the terminal and the metrics: the speed, the part, the waits and the deaths of each rank."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Mapping
from statistics import median

from gosgd.extras.run.synchronous.balancing.comparison import Comparison
from gosgd.extras.run.synchronous.step.reports import StepReport

_COMPARED_STEPS = 3
_LINK_STEPS, _LINK_S = 20, 10.0
"""The steps and the seconds after which the time of the all-reduce is judged."""
_SLOW, _LOST_S = 1.2, 0.3
"""A rank is slow if its own batch takes this many times as long as the fastest one's, and it has lost this time."""
_JUDGED_STEPS = 10
_MOST_SLOW_RANKS = 3


class _UsualTime:
    """Estimates the time of a rank for the script's own batch, from its time for another one.

    A part of a step takes equally long for any batch. The steps just before and after the first move show how much.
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
    """The times of all ranks in the steps without an evaluation, a start or a change of the members.

    Attributes:
        deaths: of each rank.
        parts: the samples of each rank in the last step; empty if they are not known.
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
        """Add the times of a step. `batches` has the work of each member, as a multiple of a rank's own batch."""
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
        rest_s = step_s - max(one.seconds for one in reports.values())  # negative if that rank has begun earlier
        self._steps += 1
        self._seconds += step_s
        self._link_s += max(0.0, rest_s)
        self._comparison.add(step_s, has_moved=any(batches.get(rank) != 1 for rank in range(initial_ranks)))

    @property
    def link_fraction(self) -> float:
        """The part of the time in which even the slowest rank waits for the all-reduce; 0 until that is known."""
        return self._link_s / self._seconds if self._steps >= _LINK_STEPS and self._seconds >= _LINK_S else 0.0

    def figures(self, rank: int) -> dict[str, float | None]:
        """Return the entries of a rank's metrics, with the names that a YAML job has."""
        speed = self._samples[rank] / self._work_s[rank] if self._samples[rank] else None
        return {"part": self.parts.get(rank), "speed": speed, "waited_s": self._waited_s[rank]}

    def _slow_ranks(self) -> list[str]:
        """Tell whether data or computation makes the slowest ranks slow, by their times for a batch of their own."""
        steps = {rank: count for rank, count in self._rank_steps.items() if count >= _JUDGED_STEPS}
        times = {rank: (self._data_s[rank] / count, self._computation_s[rank] / count) for rank, count in steps.items()}
        order = sorted((rank for rank in times if rank < self._initial_ranks), key=lambda rank: sum(times[rank]))
        lines = []
        for rank in order[:0:-1][:_MOST_SLOW_RANKS]:
            (data_s, computation_s), (least_data_s, least_computation_s) = times[rank], times[order[0]]
            least_s = least_data_s + least_computation_s
            if data_s + computation_s > max(_SLOW * least_s, least_s + _LOST_S / steps[rank]):
                cause = "data" if data_s - least_data_s > computation_s - least_computation_s else "computation"
                lines.append(
                    f"rank {rank} is slow in its {cause}: a step needs {1000 * data_s:,.0f} ms for data loading and"
                    f" {1000 * computation_s:,.0f} ms for computation, whereas rank {order[0]} needs"
                    f" {1000 * least_data_s:,.0f} and {1000 * least_computation_s:,.0f} ms"
                )
        return lines

    def lines(self) -> list[str]:
        """Describe the job for the terminal."""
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
