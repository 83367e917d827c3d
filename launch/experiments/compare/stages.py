"""Trains the rows of a comparison within their budgets, and searches for the budget in which DDP catches up."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial

from gosgd.launch.errors import print_message
from gosgd.launch.experiments.compare.probe import JobProbe
from gosgd.launch.experiments.compare.results import Result
from gosgd.launch.experiments.compare.rows import Row
from gosgd.launch.experiments.compare.study import DIVERGED, Outcome, Study
from gosgd.launch.experiments.sweep.combinations import Settings
from gosgd.launch.experiments.sweep.progress import work_of

_TIME_TOLERANCE = 0.05
"""A row is trained again with other steps if its time misses the budget by this fraction."""
_MAX_CORRECTIONS = 2
_NARROW_RANGE = 1.35
"""The ratio of two budgets at which bisection ends. That of a doubling gets there in one or two bisections."""
_LONGER_JOBS = 4
"""An estimate of the work of the longer DDP runs, in multiples of the job's."""


class Stages:
    """Trains rows within their budgets, and collects the `longer` runs of the DDP rows."""

    def __init__(self, study: Study, found: JobProbe) -> None:
        self._study, self._planner, self._metric = study, found.planner, found.metric
        self._runs_per_row = study.seeds + (math.prod(map(len, study.grid.values.values())) if study.grid.values else 0)
        study.later_work = _LONGER_JOBS * self._runs_per_row * work_of(study.job.config)
        self.longer: list[Result] = []

    def train(self, rows: dict[str, Row]) -> list[Result]:
        """Train rows, and repeat with other steps those whose step time was predicted badly."""
        results: dict[str, Result] = {}
        for _ in range(1 + _MAX_CORRECTIONS):
            outcomes = self._study.train({name: self._planner.variant(row) for name, row in rows.items()})
            results |= {name: Result(name, row, outcomes[name], self._metric) for name, row in rows.items()}
            if not (rows := {name: row for name in rows if (row := self._corrected(results[name]))}):
                break
        return list(results.values())

    def give_more_time(self, baselines: Sequence[Result], winner: Result) -> None:
        """Find two budgets that enclose the time in which the first DDP row reaches the winner's score."""
        low, high = 1.0, math.inf
        for baseline in sorted(baselines, key=lambda result: result.cost):
            # A row that fails where the leading one fails cannot be first, so one run settles it.
            if high == math.inf or self._attempt(baseline, low).cost <= winner.cost:
                low, high = self._enclose(baseline, winner, high if high == math.inf else low)

    def _enclose(self, baseline: Result, winner: Result, high: float) -> tuple[float, float]:
        """Return a factor on the budget that is too small for a row, and one that suffices, or infinity.

        Pilot runs only propose factors. If they are right, the bisection with tuning and all seeds has nothing left.
        """
        low, piloted_values = 1.0, []
        while self._runs_per_row > 1 and (tuned := self._latest(baseline).runs[0].tuning.values) not in piloted_values:
            piloted_values.append(tuned)
            for factor in self._proposals(baseline, winner, tuned, low, high):
                if low < factor < high and (result := self._attempt(baseline, factor)).score is not None:
                    low, high = (low, factor) if result.cost <= winner.cost else (factor, high)
        return _bisect(partial(self._attempt, baseline), self._attempt(baseline, low), winner, low, high)

    def _proposals(self, baseline: Result, winner: Result, tuned: Settings, low: float, high: float) -> list[float]:
        """Bisect with one run per budget. Return the factors of the best run behind the winner, and the first ahead."""
        pilots: dict[float, Result] = {}

        def pilot(factor: float) -> Result:
            row = self._planner.row(baseline.row.method, factor)
            result = _find(row, pilots.values())
            if result is None:
                print_message(f"a pilot run of {row.method} for {factor:g} times as long")
                name = f"{row.method} {factor:g}x"
                result = Result(name, row, self._study.pilot(name, self._planner.variant(row), tuned), self._metric)
            # Other values may not diverge, so tune the row before it gets even more time.
            pilots[factor] = result if result.score is not None else self._attempt(baseline, factor)
            return pilots[factor]

        _, enough = _bisect(pilot, self._attempt(baseline, low), winner, low, high)
        behind = [factor for factor, result in pilots.items() if result.cost > winner.cost]
        return [min(behind, key=lambda factor: pilots[factor].cost, default=low), enough]

    def _attempt(self, baseline: Result, factor: float) -> Result:
        row = self._planner.row(baseline.row.method, factor)
        name = f"{row.method} {factor:g}x"
        if own := _find(row, (baseline, *self._longer_runs_of(baseline))):
            return own
        if shared := _find(row, self.longer):  # the speed-up needs a result for each baseline
            self.longer.append(replace(shared, name=name, row=replace(shared.row, method=row.method)))
            return self.longer[-1]
        print_message(f"training {row.method} for {factor:g} times as long")
        study = self._study
        study.later_work = max(
            0, study.later_work - self._runs_per_row * work_of(study.job.config) * row.steps / self._planner.steps
        )
        study.narrow_grid(name, self._latest(baseline))
        self.longer += self.train({name: row})
        return self.longer[-1]

    def _longer_runs_of(self, baseline: Result) -> list[Result]:
        return [result for result in self.longer if result.row.method == baseline.row.method]

    def _latest(self, baseline: Result) -> Outcome:
        """Return a row's last outcome with runs, whose tuned values suit a long budget better than the first."""
        return [result.outcome for result in (baseline, *self._longer_runs_of(baseline)) if result.outcome.runs][-1]

    def _corrected(self, result: Result) -> Row | None:
        """Return the row with its measured step time, if it has missed its budget and other steps would fit better."""
        row, seconds = result.row, result.seconds
        if not seconds or any(run.summary.get("stopped_early") for run in result.outcome.runs):
            return None
        is_new = self._planner.variant(row.measured(seconds)) not in self._study.variants.values()
        return row.measured(seconds) if is_new and abs(seconds / row.budget_s - 1) > _TIME_TOLERANCE else None


def _bisect(
    train: Callable[[float], Result], result: Result, winner: Result, low: float, high: float
) -> tuple[float, float]:
    """Narrow two factors on a budget. `result` is that of `low`, and `train` must not repeat a run that it has."""
    while high > _NARROW_RANGE * low:
        factor = min(2 * low, (low + high) / 2)
        previous, result = result, train(factor)
        if result.cost <= winner.cost:
            high = factor
        elif result.outcome.problem not in ("", DIVERGED) or (
            result is previous and result.row.steps == result.row.max_steps
        ):
            return factor, high
        else:
            low = factor
    return low, high


def _find(row: Row, results: Iterable[Result]) -> Result | None:
    """Return the result with a row's settings, and with its steps or, after a correction of those, its budget."""
    for result in results:
        if result.row.settings == row.settings and (
            result.row.steps == row.steps or result.row.budget_s == row.budget_s
        ):
            return result
    return None
