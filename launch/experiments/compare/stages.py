"""Trains the rows of a comparison within their budgets, and chooses the optimizer that they share."""

import math
from collections.abc import Sequence
from dataclasses import replace

from gosgd.configs.loader import with_values
from gosgd.launch.errors import print_message
from gosgd.launch.experiments.compare.probe import JobProbe
from gosgd.launch.experiments.compare.results import OUTRUN, Result, find_winner
from gosgd.launch.experiments.compare.rows import ONE_GPU, WITH_ACCUMULATION, Row
from gosgd.launch.experiments.compare.study import Outcome, Study, StudyInterrupted
from gosgd.launch.experiments.sweep.combinations import Settings

TIME_TOLERANCE = 0.05
"""A row is trained again with other steps if its time misses the budget by this fraction."""
_MAX_CORRECTIONS = 2
_ORTHOGONALIZED = {"train.orthogonalize": True}


class Stages:
    """Trains rows, each configuration only once."""

    def __init__(self, study: Study, found: JobProbe) -> None:
        self.study, self.planner, self._found = study, found.planner, found
        self.runs_per_row = study.seeds + study.grid.trials
        self._trained: dict[str, Result] = {}

    @property
    def finished(self) -> list[Result]:
        """The rows that have a score so far."""
        return list({result.name: result for result in self._trained.values() if result.score is not None}.values())

    def check_grid(self, selected: Sequence[str]) -> None:
        """Raise `UserError` if a value of `--tune` does not fit a row, or a baseline's longer runs."""
        grid, planner = self.study.grid, self.planner
        if not grid.values and not grid.rows:
            return
        rows = planner.rows(selected)
        grid.check_rows([row.method for row in rows])
        baselines = [row.method for row in rows if row.is_baseline]
        baselines += [method for method, base in WITH_ACCUMULATION.items() if base in baselines]
        for row in (*rows, *(planner.row(method, factor=2) for method in baselines)):
            grid.own_values(row.method, planner.variant(row))

    def choose_optimizer(self) -> list[Result]:
        """Give all rows `train.orthogonalize` if it clearly helps one GPU. Return the trials without and with it."""
        run, planner = self.planner.job.config, self.planner
        has_hidden_layer = sum(parameter.ndim > 1 for parameter in planner.trained.parameters) > 1
        is_decided = "orthogonalize" in run.train.model_fields_set or "train.orthogonalize" in self.study.grid.values
        is_decided |= self.study.has_earlier_runs  # they keep the optimizer with which they began
        if is_decided or getattr(run.optimizer, "name", None) == "muon" or not has_hidden_layer:
            return []
        print_message("trying train.orthogonalize on one GPU")
        rows, variants = {}, {}
        for name, settings in ((ONE_GPU, {}), (f"{ONE_GPU} (orthogonalized)", _ORTHOGONALIZED)):
            planner.optimizer_settings = settings  # its time leaves the row fewer steps
            rows[name] = planner.row(ONE_GPU)
            variants[name] = planner.variant(rows[name])
        planner.optimizer_settings = {}
        study = replace(self.study, variants={}, grids={}, later_work=math.inf)
        self._give_own_values(study, rows)
        outcomes = study.train(variants)
        plain, other = (Result(name, rows[name], outcome, self._found.metric) for name, outcome in outcomes.items())
        if other.score is not None and find_winner([plain, other], self._found.initial_score) == (other, []):
            planner.optimizer_settings = _ORTHOGONALIZED
        return [plain, other]

    def train_for_equal_time(self, rows: Sequence[Row], named: Sequence[str]) -> list[Result]:
        """Train the rows, except the baselines that cannot win and that the user has not `named`."""

        def is_outrun(row: Row, others: Sequence[Row]) -> bool:
            return row.method not in named and any(other.outruns(row) for other in others)

        results = self.train({row.method: row for row in rows if not is_outrun(row, rows)})
        scored = [result.row for result in results if result.score is not None]
        postponed = [row for row in rows if is_outrun(row, rows)]
        results += self.train({row.method: row for row in postponed if not is_outrun(row, scored)})
        dropped = (row for row in postponed if is_outrun(row, scored))
        results += [Result(row.method, row, Outcome(problem=OUTRUN), self._found.metric) for row in dropped]
        return list({result.name: result for result in results}.values())

    def train(self, rows: dict[str, Row]) -> list[Result]:
        """Train rows, and repeat with other steps those whose step time was predicted badly.

        A row that equals an earlier one gets that one's name and runs.
        """
        keys = {name: self._key(row) for name, row in rows.items()}
        names = {key: name for name, key in reversed(keys.items()) if key not in self._trained}
        pending = {name: row for name, row in rows.items() if name in names.values()}

        def record(outcomes: dict[str, Outcome]) -> list[Result]:
            results = [Result(name, pending[name], one, self._found.metric) for name, one in outcomes.items()]
            for result in results:
                self._trained[keys[result.name]] = self._trained[self._key(result.row)] = result
            return results

        self._give_own_values(self.study, pending)
        for _ in range(1 + _MAX_CORRECTIONS):
            try:
                results = record(self.study.train({name: self.planner.variant(row) for name, row in pending.items()}))
            except StudyInterrupted as stop:
                record(stop.outcomes)
                raise
            if not (pending := {result.name: row for result in results if (row := self._corrected(result))}):
                break
        return [self._trained[key] for key in keys.values()]

    def pilot(self, name: str, row: Row, tuned: Settings) -> Result:
        """Train a row's first seed with given values, unless it has all its runs."""
        if known := self._trained.get(self._key(row)):
            return known
        settings = self.planner.variant(row)
        tuned = tuned | self.study.grid.own_values(row.method, settings)
        return Result(name, row, self.study.pilot(name, settings, tuned), self._found.metric)

    def is_new(self, row: Row) -> bool:
        return self._key(row) not in self._trained

    def _give_own_values(self, study: Study, rows: dict[str, Row]) -> None:
        for name, row in rows.items():
            for key, value in study.grid.own_values(row.method, self.planner.variant(row)).items():
                study.grids.setdefault(name, {})[key] = [value]

    def _key(self, row: Row) -> str:
        settings = self.planner.variant(row) | self.study.grid.rows.get(row.method, {})
        try:
            return with_values(self.planner.job, settings).config.model_dump_json()
        except ValueError:  # the study reports why the row cannot run
            return repr(settings)

    def _corrected(self, result: Result) -> Row | None:
        """Return the row with its measured step time, if it has missed its budget and other steps would fit better."""
        row, seconds = result.row, result.seconds
        if not seconds or row.shortcut or any(run.summary.get("stopped_early") for run in result.outcome.runs):
            return None
        misses = abs(seconds / row.budget_s - 1) > TIME_TOLERANCE
        return row.measured(seconds) if misses and self.is_new(row.measured(seconds)) else None
