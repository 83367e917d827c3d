"""Reads the files of a run directory for `gosgd report`.

The run may still be in progress: incomplete lines and missing files are skipped. Only YAML and JSON are read, so no
code of the run is imported or unpickled.
"""

from __future__ import annotations

import contextlib
import math
import os
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np

from gosgd.configs.loader import flatten
from gosgd.launch.report.local_models import LOCAL, LocalEvaluations, average_local_models
from gosgd.launch.report.target import Target
from gosgd.trainers.evaluation.confusion_matrix import ConfusionMatrix, stored_confusion
from gosgd.trainers.run_files.run_directory import RESOLVED, RunDirectory, read_lines, read_object
from gosgd.trainers.run_files.run_summary import task_figures
from gosgd.utils.errors import UserError

MetricsLine = dict[str, Any]
FINISHED = "finished"
SIMULATED = "simulated_seconds"
FIGURES = "-figures"
"""Ending of the folder beside a page that has its single-panel figures."""
_FAULTS = ("failure", "restart", "restart_all", "leave")
_SHORTEST_PAUSE_S = 0.2
"""No job starts faster. Shorter gaps come from the time in which a line is written."""


@dataclass(frozen=True)
class Tuning:
    """The values that `tune` has selected for a run.

    Attributes:
        edges: the keys whose value is the smallest or the largest of their grid.
        criterion: what the selection was based on, in words.
    """

    values: dict[str, Any] = field(default_factory=dict)
    edges: list[str] = field(default_factory=list)
    criterion: str = ""


@dataclass(frozen=True)
class PlannedRun:
    """A run of a sweep, whose directory need not exist.

    Attributes:
        config: the resolved configuration, nested.
        settings: the value of each swept key.
        variant: the name that the user has given to these settings.
        state: why the run has no result, such as `failed`; None if its directory tells its state.
        files: the digests of the user's code and data.
        best_on_test: the test metrics of a best model that was selected on validation data.
        notes: about the whole sweep.
    """

    path: Path
    config: dict[str, Any]
    settings: dict[str, Any]
    variant: str | None = None
    state: str | None = None
    files: dict[str, str] = field(default_factory=dict)
    tuning: Tuning = field(default_factory=Tuning)
    best_on_test: MetricsLine = field(default_factory=dict)
    notes: Sequence[str] = ()


@dataclass(frozen=True)
class RunData:
    """The files of one run. In the times of a resumed run, each job begins where the previous one ended.

    Attributes:
        name: unique name on the page.
        config: the resolved configuration, by dotted key.
        environment: content of env.json.
        evaluations: of the consensus model, sorted by time.
        workers: lines of each worker's metrics.
        events: failures, restarts, departures.
        summary: of the final model; empty before the end.
        shards: content of shards.json; empty without `data.partition`.
        began: start of the training, as `time.time`.
        planned: what a sweep knows about the run.
        confusion: of the final model, if it is a classifier.
        timelines: for each rank of a simulated run, the start and end times of its first steps and messages.
        target: the quality for which the report gives time and bytes.
        local: the mean over the local models at the evaluations.
    """

    name: str
    config: dict[str, Any]
    environment: dict[str, Any] = field(default_factory=dict)
    evaluations: list[MetricsLine] = field(default_factory=list)
    workers: dict[int, list[MetricsLine]] = field(default_factory=dict)
    events: list[MetricsLine] = field(default_factory=list)
    summary: MetricsLine = field(default_factory=dict)
    shards: dict[str, Any] = field(default_factory=dict)
    began: float = 0.0
    planned: PlannedRun | None = None
    confusion: ConfusionMatrix | None = None
    timelines: dict[int, dict[str, list[list[float]]]] = field(default_factory=dict)
    target: Target | None = None
    local: LocalEvaluations = field(default_factory=LocalEvaluations)

    @property
    def split(self) -> str:
        """The data on which the run was evaluated. A script chooses its own."""
        return str(self.config.get("data.held_out") or ("held-out" if "script.path" in self.config else "test"))

    @property
    def tuning(self) -> Tuning:
        """What a sweep has selected for this run; empty without `tune`."""
        return Tuning() if self.planned is None else self.planned.tuning

    @property
    def all_evaluations(self) -> list[MetricsLine]:
        """The evaluations of the consensus model, followed by those of the local models, which have other keys."""
        return [*self.evaluations, *self.local.lines]

    @property
    def files(self) -> dict[str, str]:
        """The digests of the user's code and data with which the run has trained."""
        return dict(self.environment.get("files", {})) if self.planned is None else self.planned.files

    @property
    def is_simulated(self) -> bool:
        """Whether the run uses simulated time."""
        return "simulate.step_time" in self.config

    @property
    def method(self) -> str:
        """Name of the exchange method."""
        return str(self.config.get("exchange.method", "gosgd" if "script.path" in self.config else "?"))

    @property
    def variant(self) -> str | None:
        """Name of the run's variant in a sweep."""
        return None if self.planned is None else self.planned.variant

    @property
    def state(self) -> str:
        """`finished`, or the reason why the run has no result."""
        if self.planned is not None and self.planned.state is not None:
            return self.planned.state
        if not self.summary:
            return "not ended"
        return next((name for name in ("diverged", "interrupted") if self.summary.get(name)), FINISHED)

    @property
    def elapsed(self) -> float | None:
        """Seconds from the start of the training to the last line."""
        return _end(self.workers) - self.began if self.workers else None

    @property
    def figures(self) -> MetricsLine:
        """Figures of the task for the final model, or from the last evaluation if the run has not ended."""
        if self.summary:
            found = task_figures(self.summary)
            return {name: value for name, value in found.items() if isinstance(value, int | float | None)}
        newest = self.evaluations[-1] if self.evaluations else {}
        return {name.removeprefix("test_"): value for name, value in newest.items() if name.startswith("test_")}

    @property
    def best(self) -> MetricsLine:
        """The step, criterion and metrics of the model that `train.monitor` selected; empty without one."""
        return self.summary.get("best") or {}

    @property
    def worker_lines(self) -> list[MetricsLine]:
        """The lines of all workers."""
        return [line for lines in self.workers.values() for line in lines]

    @property
    def sent_bytes(self) -> float | None:
        """Mean of the bytes that the workers have sent in all jobs; None unless every job has counted them."""
        counts = [line.get("new_sent_bytes") for line in self.worker_lines]
        return None if not counts or None in counts else sum(filter(None, counts)) / len(self.workers)

    def seconds(self, lines: Iterable[MetricsLine]) -> list[float]:
        """Times of lines in seconds since the start of the training, which are simulated ones in a simulated run."""
        return [line[SIMULATED] if self.is_simulated else line["time"] - self.began for line in lines]


def value_of(line: MetricsLine, key: str) -> Any:
    """Return a value of a line by its key, or by `section.key`; None if there is none."""
    section, _, name = key.rpartition(".")
    return line[key] if key in line else (line.get(section) or {}).get(name)


def job_step(line: MetricsLine) -> Any:
    """Return the step of the job, which evaluations have as `step`."""
    return line.get("job_step", line["step"])


def read_all(paths: Sequence[Path]) -> list[RunData]:
    """Read runs, and give them unique names. A folder stands for all runs below it.

    Raises:
        UserError: a path has no run, or no run has metrics yet.
    """
    # A pattern such as runs/* also matches the files of an earlier report.
    folders = [path for path in paths if not path.is_file() and not _has_figures(path)] or paths
    found = [run for folder in folders for run in _find_runs(folder)]
    if len({path.resolve() for path in found}) < len(found):
        raise UserError("got the same RUN_DIR twice, expected different ones")
    runs = list(map(_read, found, _unique_names(found)))
    if not any(run.workers for run in runs):
        raise UserError(f"got {found[0]}, which has no metrics yet; expected a run with at least one line of metrics")
    return runs


def read_planned(planned: Sequence[PlannedRun]) -> list[RunData]:
    """Read the runs of a sweep. One that cannot be read has no result, and does not keep the others from the report."""
    runs = []
    for one, name in zip(planned, _unique_names([one.path for one in planned]), strict=True):
        run = RunData(name, {})
        with contextlib.suppress(UserError, OSError):
            run = _read(one.path, name)
        runs.append(replace(run, config=flatten(one.config), planned=one))
    return runs


def _has_figures(folder: Path) -> bool:
    return folder.name.endswith(FIGURES) and folder.with_name(f"{folder.name.removesuffix(FIGURES)}.html").is_file()


def _find_runs(folder: Path) -> list[Path]:
    found = []
    for path, inner, files in os.walk(folder):
        inner[:] = sorted((name for name in inner if not name.startswith(".")), key=_natural_order)
        if RESOLVED in files:
            found.append(Path(path))
            inner.clear()
    if not found:
        raise UserError(
            f"got {folder}, which contains no {RESOLVED}; expected a run directory or a folder of run directories"
        )
    return found


def _natural_order(name: str) -> list[str | float]:
    """Return a key that puts `tau=8` before `tau=16`."""
    return [float(part) if index % 2 else part for index, part in enumerate(re.split(r"(\d+(?:\.\d+)?)", name))]


def _unique_names(paths: Sequence[Path]) -> list[str]:
    names = [path.resolve().name for path in paths]
    return [str(path) if names.count(name) > 1 else name for path, name in zip(paths, names, strict=True)]


def _read(path: Path, name: str) -> RunData:
    directory = RunDirectory(path)
    version = directory.check_version()
    config = flatten(directory.read_config())
    workers = directory.read_worker_metrics()
    environment = {"samples_per_step": 1} | directory.read_environment()
    if version == 1:
        _complete_version_1(config, environment, workers)
    run = RunData(
        name=name,
        config=config,
        environment=environment,
        evaluations=read_lines(directory.metrics),
        workers=workers,
        events=[line for line in read_lines(path / "events.jsonl") if line.get("event") in _FAULTS],
        summary=directory.summary_of_last_job(),
        shards=read_object(path / "shards.json"),
        confusion=stored_confusion(directory.final),
        timelines={rank: found for rank in workers if (found := read_object(directory.timeline(rank))).get("compute")},
    )
    if run.is_simulated:
        _follow_simulated_time(run)
    if not workers:
        return replace(run, began=min((line["time"] for line in run.events + run.evaluations), default=0.0))
    _remove_pauses(run)
    start_time = _start([lines[0] for lines in workers.values()], config, environment)
    if "hosts" in environment and run.summary:  # the job may have begun before this host joined it
        start_time = min(start_time, _end(workers) - run.summary["seconds"])
    local = average_local_models(run.evaluations, workers, config, environment, run.summary, run.events)
    if local.final and f"{LOCAL}loss" not in run.summary:  # a run directory before version 9
        run.summary.update(local.final)
    return replace(run, began=start_time, local=local)


def _follow_simulated_time(run: RunData) -> None:
    """Give the events simulated times, and remove the lines that a restart has undone by setting the clock back."""
    known = sorted((line["time"], line[SIMULATED]) for line in run.worker_lines) or [(0.0, 0.0)]
    times, simulated_times = np.array(known).T
    for event in run.events:
        event[SIMULATED] = float(np.interp(event["time"], times, simulated_times))
    for lines in (run.evaluations, *run.workers.values()):
        following = math.inf, math.inf
        for index in reversed(range(len(lines))):
            position = lines[index][SIMULATED], lines[index]["step"]
            if position < following:
                following = position
            else:
                del lines[index]


def _remove_pauses(run: RunData) -> None:
    """Remove the time between the jobs of a resumed run from its lines. The time that a restart takes stays."""
    lines = run.worker_lines
    if not run.environment.get("job") or not all("seconds" in line for line in lines):
        return
    restarts = [event["time"] for event in run.events if event["event"].startswith("restart")]
    intervals = sorted((line["time"] - line["seconds"], line["time"]) for line in lines)
    pauses = []
    trained_until = intervals[0][0]
    for start, end in intervals:
        if start - trained_until > _SHORTEST_PAUSE_S and not any(trained_until < at < start for at in restarts):
            pauses.append((trained_until, start))
        trained_until = max(trained_until, end)
    for line in lines + run.evaluations + run.events:
        line["time"] -= sum(min(line["time"], end) - start for start, end in pauses if start < line["time"])


def _end(workers: dict[int, list[MetricsLine]]) -> float:
    return float(max(lines[-1]["time"] for lines in workers.values()))


def _complete_version_1(
    config: dict[str, Any], environment: dict[str, Any], workers: dict[int, list[MetricsLine]]
) -> None:
    """Add the fields that the first version of the run directory lacks."""
    environment["samples_per_step"] = config.get("data.batch_size", 1) * config.get("train.grad_accum_steps", 1)
    for lines in workers.values():
        for line in lines:
            line.setdefault("job_step", line["step"])


def _start(first_lines: list[MetricsLine], config: dict[str, Any], environment: dict[str, Any]) -> float:
    """Start of the interval of the workers' first lines. If they lack its length, it follows from their speed."""
    if all("seconds" in line for line in first_lines):
        return float(min(line["time"] - line["seconds"] for line in first_lines))

    def start(line: MetricsLine, samples_per_step: float, rate: float | None) -> float:
        steps = min(line["step"], config.get("run.log_every", 1))
        return float(line["time"] - (samples_per_step * steps / rate if rate else 0.0))

    samples = environment["samples_per_step"]
    first = min(first_lines, key=lambda line: line["time"])
    if "part" not in first.get("exchange", {}):
        return min(start(line, samples, line.get("samples_per_second")) for line in first_lines)
    # Of a divided batch only the samples of all workers together are known.
    together = [line for line in first_lines if line["step"] == first["step"]]
    whole = sum(line["exchange"]["part"] for line in together)
    return start(first, whole, sum(line["samples_per_second"] for line in together))
