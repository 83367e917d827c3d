"""The scores of a comparison's rows, which of them wins, and whether the job has learned enough to tell."""

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from gosgd.launch.experiments.compare.rows import BASELINES, Row
from gosgd.launch.experiments.compare.study import Outcome
from gosgd.launch.experiments.report.run_reader import SIMULATED_TIME_KEY
from gosgd.launch.experiments.sweep.tuning import Metric

_ASSUMED_DEVIATION = 0.01
"""The standard deviation that stands in for that of a single seed, as a fraction of the score."""
_NEGLIGIBLE_PROGRESS = 0.001
"""A difference below this fraction of the progress in training is a tie, also between two losses near 0."""
_DEVIATIONS_OF_PROGRESS = 10
_LEAST_PROGRESS = 0.02
"""A job has hardly learned if it removes less than this share of its error, or than that many standard deviations."""
OUTRUN = "is not trained, because another baseline takes more steps with at least its batch size"


@dataclass(frozen=True)
class Result:
    """A trained row. Its score is that on test data, if there is any. Without runs, its score and seconds are None."""

    name: str
    row: Row
    outcome: Outcome
    metric: Metric

    @property
    def on_validation_data(self) -> Result:
        """The row with the scores by which it may be chosen."""
        return replace(self, metric=self.metric._replace(is_tested=False))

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
    """Return the best row on validation data, and those that tie with it.

    A baseline wins a tie, because nothing speaks for a change.
    """
    by_name = {result.name: result for result in results if result.score is not None}
    ranked = sorted((result.on_validation_data for result in by_name.values()), key=lambda result: result.cost)
    top = ranked[0]
    progress = 0.0 if initial_score is None else abs(initial_score - (top.score or 0.0))

    def noise(result: Result) -> float:
        return _ASSUMED_DEVIATION * abs(top.cost) if result.deviation is None else result.deviation

    tied = [
        one for one in ranked if one.cost - top.cost <= max(noise(one) + noise(top), _NEGLIGIBLE_PROGRESS * progress)
    ]
    simplest = (result for method in BASELINES for result in tied if result.row.method == method)
    winner = next(simplest, next((result for result in tied if result.row.is_baseline), top))
    return by_name[winner.name], [by_name[result.name] for result in tied if result is not winner]


def has_hardly_learned(results: Sequence[Result], initial_score: float | None) -> bool:
    """Return whether even the best row is so close to the untrained model that the rows' order means little."""
    best = min((result.on_validation_data for result in results), key=lambda result: result.cost)
    if initial_score is None or best.score is None:
        return False
    progress = best.score - initial_score if best.metric.is_maximized else initial_score - best.score
    error = 1 - initial_score if best.metric.name == "accuracy" and initial_score <= 1 else abs(initial_score)
    deviation = min(_ASSUMED_DEVIATION * error, math.inf if best.deviation is None else best.deviation)
    return progress < max(_DEVIATIONS_OF_PROGRESS * deviation, _LEAST_PROGRESS * error)


class SpeedUp(NamedTuple):
    """A time that is too short for every baseline, and that of the `first` run to reach the winner's score, if any.

    Both are multiples of the winner's time.
    """

    low: float
    high: float | None
    first: Result | None
