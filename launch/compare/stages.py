"""Trains the rows of a comparison within their budgets, and searches for the budget in which DDP catches up."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from gosgd.launch.compare.probe import JobProbe
from gosgd.launch.compare.results import Result
from gosgd.launch.compare.rows import Row
from gosgd.launch.compare.study import DIVERGED, Grid, Outcome, Study
from gosgd.launch.errors import print_message
from gosgd.launch.sweep.progress import work_of

_TIME_TOLERANCE = 0.05
"""A row is trained again with other steps if its time misses the budget by this fraction."""
_MAX_CORRECTIONS = 2
_NARROW_RANGE = 1.35
"""The ratio of two budgets at which bisection ends. That of a doubling gets there in one or two bisections."""
_LONGER_JOBS = 4
"""An estimate of the work of the longer DDP runs, in multiples of the job's."""
_Key = tuple[str, int]


class _Bounds(NamedTuple):
    """A factor on the budget that is too small for a row, and one that suffices, or infinity."""

    low: float
    high: float
    is_stuck: bool = False  # a run has failed, or more time would not change the row

    @property
    def is_final(self) -> bool:
        return self.is_stuck or self.high <= _NARROW_RANGE * self.low


class Stages:
    """Trains rows within their budgets, and collects the `longer` runs of the DDP rows."""

    def __init__(self, study: Study, found: JobProbe) -> None:
        self._study, self._planner, self._metric = study, found.planner, found.metric
        self._runs_per_row = study.seeds + (math.prod(map(len, study.grid.values.values())) if study.grid.values else 0)
        study.later_work = _LONGER_JOBS * self._runs_per_row * work_of(study.job.config)
        self.longer: list[Result] = []
        self._trained: dict[_Key, Result] = {}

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
        self._trained = {_key(baseline.row): baseline for baseline in baselines}
        low, high = 1.0, math.inf
        for baseline in sorted(baselines, key=lambda result: result.cost):
            # A row that fails where the leading one fails cannot be first, so one run settles it.
            if high == math.inf or self._attempt(baseline, low).cost <= winner.cost:
                low, high, _ = self._enclose(baseline, winner, high if high == math.inf else low)

    def _enclose(self, baseline: Result, winner: Result, high: float) -> _Bounds:
        """Bisect a row's budget with pilot runs, and tune and train only the two budgets at which they end.

        If one of these contradicts its pilot run, the search continues from it.
        """
        bounds = _Bounds(1.0, high)
        while not bounds.is_final:
            guess = bounds
            while not guess.is_final:
                factor = min(2 * guess.low, (guess.low + guess.high) / 2)
                guess = self._narrowed(guess, factor, self._pilot(baseline, factor), winner)
            for factor in (guess.low, guess.high):
                if not bounds.is_final and bounds.low < factor < bounds.high:
                    bounds = self._narrowed(bounds, factor, self._attempt(baseline, factor), winner)
        return bounds

    def _narrowed(self, bounds: _Bounds, factor: float, result: Result, winner: Result) -> _Bounds:
        if result.cost <= winner.cost:
            return _Bounds(bounds.low, factor)
        row, half = (self._planner.row(result.row.method, share * factor) for share in (1, 0.5))
        has_stopped_growing = bounds.high == math.inf and _key(row) == _key(half) and row.steps == row.max_steps
        return _Bounds(factor, bounds.high, has_stopped_growing or result.outcome.problem not in ("", DIVERGED))

    def _pilot(self, baseline: Result, factor: float) -> Result:
        """Train a row with one seed and its latest tuned values. The verdict does not use the result."""
        if self._runs_per_row == 1:
            return self._attempt(baseline, factor)
        row = self._planner.row(baseline.row.method, factor)
        name, tuned = f"{row.method} {factor:g}x", self._latest(baseline).runs[0].tuning.values
        print_message(f"a pilot run of {row.method} for {factor:g} times as long")
        study = replace(self._study, seeds=1, grid=Grid({}), variants={}, grids={})
        return Result(name, row, study.train({name: self._planner.variant(row) | tuned})[name], self._metric)

    def _attempt(self, baseline: Result, factor: float) -> Result:
        row = self._planner.row(baseline.row.method, factor)
        name = f"{row.method} {factor:g}x"
        if earlier := self._trained.get(_key(row)):
            if earlier.row.method != row.method:  # the speed-up needs a result for each baseline
                earlier = replace(earlier, name=name, row=replace(earlier.row, method=row.method))
                self._trained[_key(row)] = earlier
                self.longer.append(earlier)
            return earlier
        print_message(f"training {row.method} for {factor:g} times as long")
        study = self._study
        study.later_work = max(
            0, study.later_work - self._runs_per_row * work_of(study.job.config) * row.steps / self._planner.steps
        )
        study.narrow_grid(name, self._latest(baseline))
        (result,) = self.train({name: row})
        self._trained[_key(row)] = result
        self.longer.append(result)
        return result

    def _latest(self, baseline: Result) -> Outcome:
        """Return a row's last outcome with runs, whose tuned values suit a long budget better than the first."""
        own = (result for result in (baseline, *self.longer) if result.row.method == baseline.row.method)
        return [result.outcome for result in own if result.outcome.runs][-1]

    def _corrected(self, result: Result) -> Row | None:
        """Return the row with its measured step time, if it has missed its budget and other steps would fit better."""
        row, seconds = result.row, result.seconds
        if not seconds or any(run.summary.get("stopped_early") for run in result.outcome.runs):
            return None
        is_new = self._planner.variant(row.measured(seconds)) not in self._study.variants.values()
        return row.measured(seconds) if is_new and abs(seconds / row.budget_s - 1) > _TIME_TOLERANCE else None


def _key(row: Row) -> _Key:
    """Return what two rows share if they train the same runs."""
    return json.dumps(row.settings, sort_keys=True), row.steps
