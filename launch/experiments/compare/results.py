"""The scores of a comparison's rows, which of them wins, and its speed-up over DDP."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass

from gosgd.launch.experiments.compare.rows import Row
from gosgd.launch.experiments.compare.study import Outcome
from gosgd.launch.experiments.report.run_reader import SIMULATED_TIME_KEY
from gosgd.launch.experiments.sweep.tuning import Metric

_ASSUMED_DEVIATION = 0.01
"""The standard deviation that stands in for that of a single seed, as a fraction of the score."""
_NEGLIGIBLE_PROGRESS = 0.001
"""A difference below this fraction of the progress in training is a tie, also between two losses near 0."""


@dataclass(frozen=True)
class Result:
    """A trained row. Without runs, its score and its seconds are None."""

    name: str
    row: Row
    outcome: Outcome
    metric: Metric

    @property
    def scores(self) -> list[float]:
        return [self.metric.value(run) for run in self.outcome.runs]

    @property
    def score(self) -> float | None:
        return statistics.fmean(self.scores) if self.scores and all(map(math.isfinite, self.scores)) else None

    @property
    def deviation(self) -> float | None:
        return statistics.stdev(self.scores) if len(self.scores) > 1 and self.score is not None else None

    @property
    def seconds(self) -> float | None:
        runs = self.outcome.runs
        return statistics.fmean(run.summary[SIMULATED_TIME_KEY] for run in runs) if runs else None

    @property
    def cost(self) -> float:
        """The score, such that lower is better."""
        return math.inf if self.score is None else -self.score if self.metric.is_maximized else self.score


def find_winner(results: Sequence[Result], initial_score: float | None) -> tuple[Result, list[Result]]:
    """Return the best row, and those that tie with it. DDP wins a tie, because nothing then speaks for a change."""
    ranked = sorted((result for result in results if result.score is not None), key=lambda result: result.cost)
    top = ranked[0]
    progress = 0.0 if initial_score is None else abs(initial_score - (top.score or 0.0))

    def noise(result: Result) -> float:
        return _ASSUMED_DEVIATION * abs(top.cost) if result.deviation is None else result.deviation

    tied = [
        one for one in ranked if one.cost - top.cost <= max(noise(one) + noise(top), _NEGLIGIBLE_PROGRESS * progress)
    ]
    winner = next((result for result in tied if result.row.is_baseline), top)
    return winner, [result for result in tied if result is not winner]


def speedup_range(winner: Result, baselines: Sequence[Result]) -> tuple[float, float | None, Result | None]:
    """Return the time that is too short for every DDP row, the shortest that suffices for one, and that run.

    Both times are those of trained runs, as multiples of the winner's.
    """
    assert winner.seconds
    reached = [result for result in baselines if result.cost <= winner.cost]
    first = min(reached, key=lambda result: result.seconds or math.inf, default=None)
    high_s = first.seconds if first and first.seconds else math.inf
    too_short_s: dict[str, float] = {}
    for result in baselines:
        if result.cost > winner.cost and result.seconds:
            # A run stands for its whole budget only if no additional step would have fitted.
            seconds = min(result.row.budget_s, result.seconds * (1 + 1 / result.row.steps), high_s)
            too_short_s[result.row.method] = max(seconds, too_short_s.get(result.row.method, 0.0))
    return min(too_short_s.values()) / winner.seconds, high_s / winner.seconds if first else None, first
