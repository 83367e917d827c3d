"""The result of `gosgd compare` as its table and its figure show it. docs/reference/experiments.md has the fields."""

import contextlib
import math
import statistics
from pathlib import Path

from pydantic import BaseModel, Field, ValidationError

from gosgd.launch.experiments.report.notes import GRID_EDGE_MARK
from gosgd.launch.output import metric_format, number, table
from gosgd.trainers.run_files.run_directory import read_json_object
from gosgd.utils import format_versions
from gosgd.utils.byte_sizes import size

VERDICT_FILE = "verdict.json"
TEXT_COLUMNS = 2
"""The first columns of the table, which are aligned to the left."""


class VerdictRow(BaseModel):
    """The final score of one method after one duration."""

    name: str
    method: str  # shared by the runs of one method for different durations
    is_baseline: bool
    is_control: bool
    settings: str
    steps: int
    simulated_seconds: float
    bytes_sent: float | None  # by a node to other nodes, for the real model
    score: float
    scores: list[float]
    validation_score: float | None = None  # by which the row was chosen, if `score` is on test data
    tuned: dict[str, object]
    tuned_at_edge: list[str]
    same_rank_seconds: float | None = None  # of PowerSGD, if the wider real model needs no higher rank
    is_timed_by_prediction: bool = False  # its runs have not sent the row's bytes
    runs: list[str] = Field(default_factory=list)

    @property
    def deviation(self) -> float | None:
        return statistics.stdev(self.scores) if len(self.scores) > 1 else None


class RowTable(BaseModel):
    """The rows of a comparison, which may be incomplete."""

    metric: str
    higher_is_better: bool
    budget_seconds: float
    rows: list[VerdictRow]
    longer_rows: list[VerdictRow]

    def ranked(self, rows: list[VerdictRow]) -> list[VerdictRow]:
        """Return the rows with the best first, by their validation scores if they have any."""

        def score(row: VerdictRow) -> float:
            return row.score if row.validation_score is None else row.validation_score

        return sorted(rows, key=score, reverse=self.higher_is_better)

    def table(self) -> list[list[str]]:
        """Return the titles, the rows at equal time, and then the baselines' longer runs, each sorted by score."""
        rows = [*self.ranked(self.rows), *self.ranked(self.longer_rows)]
        tuned_keys = list(dict.fromkeys(key for row in rows for key in row.tuned))
        is_tested = any(row.validation_score is not None for row in rows)
        scores = [f"validation {self.metric}", f"test {self.metric}"] if is_tested else [self.metric]
        titles = ["", "settings", *scores, "simulated s", "steps", "sent per node", *tuned_keys]
        return [titles, *(self._cells(row, tuned_keys) for row in rows)]

    def terminal_table(self) -> str:
        """Return the table as text, with an empty line before the longer runs."""
        lines = table(self.table(), left=TEXT_COLUMNS).splitlines()
        if self.longer_rows:
            lines.insert(1 + len(self.rows), "")
        return "\n".join(lines)

    def _cells(self, row: VerdictRow, tuned_keys: list[str]) -> list[str]:
        form = metric_format(self.metric)
        score = number(row.score, form) + ("" if row.deviation is None else f" ± {number(row.deviation, form)}")
        seconds = f"{row.simulated_seconds:,.0f}" if self.budget_seconds >= 100 else f"{row.simulated_seconds:.3g}"
        sent = "-" if row.bytes_sent is None else size(row.bytes_sent)
        tuned = [f"{row.tuned.get(key, '-')}{GRID_EDGE_MARK * (key in row.tuned_at_edge)}" for key in tuned_keys]
        validation = [] if row.validation_score is None else [number(row.validation_score, form)]
        return [row.name, row.settings, *validation, score, seconds, f"{row.steps:,}", sent, *tuned]


class ComparisonVerdict(RowTable):
    """The contents of verdict.json."""

    format_version: int = format_versions.VERDICT.version
    best: str
    baseline: str | None
    speedup_range: tuple[float, float | None] | None
    provisional: bool
    ties: list[str]
    text: list[str]
    left_out: dict[str, str] = Field(default_factory=dict)
    orthogonalize: bool = False
    chosen_on_validation_data: bool = False
    settings: dict[str, object] = Field(default_factory=dict)

    @classmethod
    def read(cls, folder: Path) -> ComparisonVerdict | None:
        """Return a folder's verdict. None if it has none, or an unversioned one, which has only enough for its text."""
        entries = read_json_object(folder / VERDICT_FILE)
        is_versioned = format_versions.VERDICT.check_object(folder / VERDICT_FILE, entries)
        with contextlib.suppress(ValidationError):  # a damaged file, like a missing one, leaves the report of a sweep
            return cls.model_validate(entries) if is_versioned else None
        return None

    @property
    def winner(self) -> VerdictRow:
        return next(row for row in self.rows if row.name == self.best)


def format_range(low: float, high: float | None) -> str:
    """Round the bounds of a speed-up outwards, so that they still hold."""
    if high is None:
        return f"over {round_down(low)}"
    return f"{round_down(low)} to {-round_down(-high)}"


def round_down(factor: float) -> float:
    return math.floor(10 * factor + 1e-9) / 10
