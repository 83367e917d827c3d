"""Reads the files of a run directory for `gosgd report`.

The run may still be in progress: incomplete lines and missing files are skipped. Only YAML and JSON are read, so no
code of the run is imported or unpickled.
"""

import contextlib
import math
import os
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from gosgd.configs.loader import flatten
from gosgd.launch.experiments.report.local_models import LOCAL_PREFIX, LocalEvaluations, average_local_models
from gosgd.launch.experiments.report.target import Target
from gosgd.launch.experiments.report.timelines import describe_missing, read_timelines
from gosgd.trainers.evaluation.confusion_matrix import ConfusionMatrix, read_confusion_matrix
from gosgd.trainers.run_files.run_directory import RESOLVED_CONFIG_FILE, RunDirectory, read_json_object, read_lines
from gosgd.trainers.run_files.run_summary import task_metrics
from gosgd.trainers.run_files.worker_records import mean_training_metrics
from gosgd.utils.errors import UserError
from gosgd.utils.secret_options import mask_secrets

MetricsLine = dict[str, Any]
FINISHED = "finished"
SIMULATED_TIME_KEY = "simulated_seconds"
SENT_BYTES_KEY = "sent_bytes_per_worker"
FIGURES_DIR_SUFFIX = "-figures"
"""Suffix of the directory with one PDF per subplot: `report.html` gets `report-figures/`."""
_FAULT_EVENTS = ("failure", "restart", "restart_all", "leave")
_MIN_PAUSE_S = 0.2
"""A gap in a resumed run's metrics log counts as downtime if it exceeds this. Shorter gaps are logging overhead."""
_FIRST_VERSION_WITH_COMPLETE_ERRORS = 10


@dataclass(frozen=True)
class Tuning:
    """The hyperparameter values that a sweep's grid search selected for a run."""

    values: dict[str, Any] = field(default_factory=dict)
    edges: list[str] = field(default_factory=list)  # hyperparameters whose best value is at an end of the search range
    criterion: str = ""  # human-readable description of how the values were selected


@dataclass(frozen=True)
class PlannedRun:
    """A run that a sweep has planned. Its directory may not exist yet."""

    path: Path
    config: dict[str, Any]  # resolved configuration, as nested dictionaries
    settings: dict[str, Any]  # this run's value of each swept key
    variant: str | None = None  # name of the run's entry under `variants` in the sweep file
    state: str | None = None  # overrides the state read from the run directory, for example with `failed`
    files: dict[str, str] = field(default_factory=dict)  # digests of the user's code and data files
    tuning: Tuning = field(default_factory=Tuning)
    best_on_test: MetricsLine = field(default_factory=dict)  # `RunData.test_metrics` in a sweep of an earlier release
    notes: Sequence[str] = ()  # report footnotes that apply to the whole sweep
    verdict: Sequence[str] = ()  # the answer of `gosgd compare`
    trial_scores: MetricsLine = field(default_factory=dict)  # the validation metrics of its tuned values


@dataclass(frozen=True)
class RunData:
    """The parsed files of one training run. Timestamps are shifted to omit the time between a stop and a resume."""

    name: str  # display name of the run, unique within the report
    config: dict[str, Any]  # resolved configuration, flattened to dotted keys
    environment: dict[str, Any] = field(default_factory=dict)  # env.json: package versions, worker count, etc.
    evaluations: list[MetricsLine] = field(default_factory=list)  # evaluations of the consensus model, sorted by time
    workers: dict[int, list[MetricsLine]] = field(default_factory=dict)  # logged metrics by rank
    events: list[MetricsLine] = field(default_factory=list)  # worker failures, restarts and departures
    summary: MetricsLine = field(default_factory=dict)  # results of the final model; empty until the run ends
    shards: dict[str, Any] = field(default_factory=dict)  # sample and class counts of each worker's data, if split
    began: float = 0.0  # Unix time at which training started
    planned: PlannedRun | None = None  # the sweep's metadata for this run; None outside a sweep
    confusion: ConfusionMatrix | None = None  # None unless the final model is a classifier
    # rank -> activity, such as `compute` or `send` -> [start, end] intervals in seconds
    timelines: dict[int, dict[str, list[list[float]]]] = field(default_factory=dict)
    target: Target | None = None  # a goal such as accuracy=0.9; the report shows the time and bytes to reach it
    local: LocalEvaluations = field(default_factory=LocalEvaluations)  # mean metrics of the workers' local models
    study: str | None = None  # name of the sweep or folder that contains all runs of the report
    missing_files: str | None = None  # a sentence on the workers whose files are on other hosts

    @property
    def split(self) -> str:
        """Name of the evaluation split, such as `test`. User scripts do not declare it, so they get `held-out`."""
        is_unknown = "script.path" in self.config or "loop.name" in self.config
        if self.config.get("loop.held_out") in ("validation", "test"):
            return str(self.config["loop.held_out"])
        return str(self.config.get("data.held_out") or ("held-out" if is_unknown else "test"))

    @property
    def tuning(self) -> Tuning:
        return Tuning() if self.planned is None else self.planned.tuning

    @property
    def all_evaluations(self) -> list[MetricsLine]:
        """The evaluation records of the averaged model, followed by the mean results of the workers' own models."""
        return [*self.evaluations, *self.local.lines]

    @property
    def files(self) -> dict[str, str]:
        """Digests of the user's code and data files that the run was trained with."""
        return dict(self.environment.get("files", {})) if self.planned is None else self.planned.files

    @property
    def is_simulated(self) -> bool:
        return "simulate.step_time" in self.config

    @property
    def method(self) -> str:
        of_script = self.summary.get("method") or self.config.get("run.exchange.method")
        return str(self.config.get("exchange.method") or of_script or "unknown method")

    @property
    def variant(self) -> str | None:
        return None if self.planned is None else self.planned.variant

    @property
    def state(self) -> str:
        """The run's outcome, such as `finished`, `diverged`, `interrupted` or `not ended`."""
        if self.planned is not None and self.planned.state is not None:
            return self.planned.state
        if not self.summary:
            return "not ended"
        return next((name for name in ("diverged", "interrupted") if self.summary.get(name)), FINISHED)

    @property
    def elapsed(self) -> float | None:
        """Seconds from the start of training to the last metrics record."""
        return _end_time(self.workers) - self.began if self.workers else None

    @property
    def lacks_evaluate_function(self) -> bool:
        has_metrics = any(key.startswith("test_") for line in self.evaluations for key in line)
        return "loop.name" in self.config and self.state == FINISHED and not has_metrics

    @property
    def figures(self) -> MetricsLine:
        """The final model's metrics, such as loss and accuracy, or the latest evaluation's if the run has not ended."""
        if self.lacks_evaluate_function:
            return {}
        if self.summary:
            metrics = task_metrics(self.summary)
            return {name: value for name, value in metrics.items() if isinstance(value, int | float | None)}
        last_eval = self.evaluations[-1] if self.evaluations else {}
        return {name.removeprefix("test_"): value for name, value in last_eval.items() if name.startswith("test_")}

    @cached_property
    def training_figures(self) -> dict[str, float]:
        """The mean over the workers of each training metric's last value."""
        latest = [{key: value for line in lines for key, value in line.items()} for lines in self.workers.values()]
        return mean_training_metrics(latest)

    @property
    def best(self) -> MetricsLine:
        """The step and metrics of the best checkpoint by the `train.monitor` metric; empty if none was tracked."""
        return self.summary.get("best") or {}

    @property
    def test_metrics(self) -> MetricsLine:
        """The test metrics of the best model, or else of the final one, after a run on validation data."""
        return self.summary.get("test_metrics") or (self.planned.best_on_test if self.planned else {})

    @property
    def worker_lines(self) -> list[MetricsLine]:
        """The metrics records of all workers, as one list."""
        return [line for lines in self.workers.values() for line in lines]

    @property
    def sent_bytes(self) -> float | None:
        """Mean bytes sent per worker, summed across resumes; None if unknown."""
        if SENT_BYTES_KEY in self.summary:
            return float(self.summary[SENT_BYTES_KEY])
        totals = [lines[-1].get("total_sent_bytes") for lines in self.workers.values()]
        if totals and None not in totals:
            return float(sum(filter(None, totals))) / len(totals)
        byte_counts = [line.get("new_sent_bytes") for line in self.worker_lines]
        return None if not byte_counts or None in byte_counts else sum(filter(None, byte_counts)) / len(self.workers)

    @property
    def has_estimated_bytes(self) -> bool:
        """Whether byte counts come from the workers' log lines, as for a script or an earlier release."""
        return bool(self.sent_bytes) and any(SENT_BYTES_KEY not in line for line in self.evaluations)

    @property
    def has_estimated_error(self) -> bool:
        """Whether a consensus error comes from a sample of the weights."""
        return any(line.get("consensus_error_estimated") for line in [*self.evaluations, self.summary])

    @property
    def partial_evaluations(self) -> list[MetricsLine]:
        """The evaluations of an average that leaves out some workers."""
        return [line for line in self.evaluations if line.get("missing_workers")]

    def seconds(self, lines: Iterable[MetricsLine]) -> list[float]:
        """Return each record's time in seconds since training started, using simulated time in a simulated run."""
        return [line[SIMULATED_TIME_KEY] if self.is_simulated else line["time"] - self.began for line in lines]


def get_metric(line: MetricsLine, key: str) -> Any:
    """Look up `key` or a nested `section.key` in a metrics record. Return None if it is missing."""
    section, _, name = key.rpartition(".")
    return line[key] if key in line else (line.get(section) or {}).get(name)


def global_step(line: MetricsLine) -> Any:
    """Return a record's global step, which is stored as `job_step` by workers and as `step` by evaluations."""
    return line.get("job_step", line["step"])


def read_all(paths: Sequence[Path]) -> list[RunData]:
    """Read all runs found recursively under `paths`, and give them unique names.

    Raises:
        UserError: a path has no run, or no run has metrics yet.
    """
    # A shell glob such as runs/* also matches the output of an earlier report, so skip files and figure directories.
    folders = [path for path in paths if not path.is_file() and not _is_figures_dir(path)] or paths
    run_dirs = [run for folder in folders for run in _find_runs(folder)]
    if len({path.resolve() for path in run_dirs}) < len(run_dirs):
        raise UserError("got the same RUN_DIR twice, expected different ones")
    runs = list(map(_read_run, run_dirs, _unique_names(run_dirs)))
    if not any(run.workers for run in runs):
        raise UserError(
            f"got {run_dirs[0]}, which has no metrics yet; expected a run with at least one line of metrics"
        )
    return runs


def read_sweep_runs(planned: Sequence[PlannedRun]) -> list[RunData]:
    """Read the runs of a sweep. An unreadable run is returned without results instead of failing the report."""
    runs = []
    for entry, name in zip(planned, _unique_names([entry.path for entry in planned]), strict=True):
        run = RunData(name, {})
        with contextlib.suppress(UserError, OSError):
            run = _read_run(entry.path, name)
        interval = {"run.eval_every": run.environment["eval_every"]} if run.environment.get("eval_every") else {}
        runs.append(replace(run, config=flatten(entry.config) | interval, planned=entry))
    return runs


def _is_figures_dir(folder: Path) -> bool:
    return (
        folder.name.endswith(FIGURES_DIR_SUFFIX)
        and folder.with_name(f"{folder.name.removesuffix(FIGURES_DIR_SUFFIX)}.html").is_file()
    )


def _find_runs(folder: Path) -> list[Path]:
    run_dirs = []
    for path, subdirs, files in os.walk(folder):
        subdirs[:] = sorted((name for name in subdirs if not name.startswith(".")), key=_natural_order)
        if RESOLVED_CONFIG_FILE in files:
            run_dirs.append(Path(path))
            subdirs.clear()
    if not run_dirs:
        raise UserError(
            f"got {folder}, which contains no {RESOLVED_CONFIG_FILE}; expected a run directory or a folder of run"
            " directories"
        )
    return run_dirs


def _natural_order(name: str) -> list[str | float]:
    """Return a key that puts `tau=8` before `tau=16`."""
    return [float(part) if index % 2 else part for index, part in enumerate(re.split(r"(\d+(?:\.\d+)?)", name))]


def _unique_names(paths: Sequence[Path]) -> list[str]:
    names = [path.resolve().name for path in paths]
    return [str(path) if names.count(name) > 1 else name for path, name in zip(paths, names, strict=True)]


def _read_run(path: Path, name: str) -> RunData:
    directory = RunDirectory(path)
    format_version = directory.check_version()
    workers = directory.read_worker_metrics()
    # Earlier releases stored the secrets in both files.
    settings, environment = mask_secrets([directory.read_config(), directory.read_environment()])
    config, environment = flatten(settings), {"samples_per_step": 1} | environment
    if environment.get("eval_every"):  # a loop with `train.epochs` evaluates once per epoch by default
        config["run.eval_every"] = environment["eval_every"]
    if format_version == 1:
        _upgrade_version_1(config, environment, workers)
    run = RunData(
        name=name,
        config=config,
        environment=environment,
        evaluations=read_lines(directory.metrics),
        workers=workers,
        events=[line for line in read_lines(path / "events.jsonl") if line.get("event") in _FAULT_EVENTS],
        summary=directory.summary_of_last_job(),
        shards=read_json_object(path / "shards.json"),
        confusion=read_confusion_matrix(directory.final),
        timelines=read_timelines(directory),
        missing_files=describe_missing(directory),
    )
    if "script.path" in config:
        _count_script_bytes(run)
    for line in run.evaluations:
        if "weights_age_s" in line:
            line["time"] -= line["weights_age_s"]
    if format_version < _FIRST_VERSION_WITH_COMPLETE_ERRORS:
        _hide_partial_consensus_errors(run)
    if run.is_simulated:
        _apply_simulated_time(run)
    if not workers:
        return replace(run, began=min((line["time"] for line in run.events + run.evaluations), default=0.0))
    _remove_pauses(run)
    start_time = _start_time([lines[0] for lines in workers.values()], config, environment)
    if "hosts" in environment and run.summary:  # the job may have begun before this host joined it
        start_time = min(start_time, _end_time(workers) - run.summary["seconds"])
    local_evals = average_local_models(run.evaluations, workers, config, environment, run.summary, run.events)
    if local_evals.final and f"{LOCAL_PREFIX}loss" not in run.summary:  # older runs lack these metrics in the summary
        run.summary.update(local_evals.final)
    if not run.is_simulated:
        _move_late_evaluations(run)
    return replace(run, began=start_time, local=local_evals)


def _count_script_bytes(run: RunData) -> None:
    """Derive `new_sent_bytes` from the method's counter, which restarts with each process of a script."""
    for lines in run.workers.values():
        previous = 0
        for line in lines:
            if (count := get_metric(line, "exchange.sent_bytes")) is not None:
                line["new_sent_bytes"] = count - previous if count >= previous else count
                previous = count


def _hide_partial_consensus_errors(run: RunData) -> None:
    """Remove the errors that an earlier release computed from only some workers, although none had failed or left."""
    if run.events:
        return
    was_resumed = run.environment.get("job")  # its earlier jobs may have had fewer workers
    for line in run.evaluations[-1:] if was_resumed else run.evaluations:
        if line.get("workers", math.inf) < run.environment.get("workers", 0):
            line["consensus_error"] = None
            if run.summary and line is run.evaluations[-1]:
                run.summary["consensus_error"] = None


def _move_late_evaluations(run: RunData) -> None:
    """If an evaluation was so late that its weights belong to a later one, show it at that step."""
    if eval_every := run.config.get("run.eval_every"):
        for line in run.evaluations:
            weights_step = line.get("weights_step", line.get("oldest_step", 0))
            line["step"] = max(line["step"], weights_step // eval_every * eval_every)


def _apply_simulated_time(run: RunData) -> None:
    """Add simulated timestamps to failure and restart events, and drop the metrics of steps that a restart undid."""
    time_pairs = sorted((line["time"], line[SIMULATED_TIME_KEY]) for line in run.worker_lines) or [(0.0, 0.0)]
    times, simulated_times = np.array(time_pairs).T
    for event in run.events:
        event[SIMULATED_TIME_KEY] = float(np.interp(event["time"], times, simulated_times))
    for lines in (run.evaluations, *run.workers.values()):
        next_position = math.inf, math.inf, True, math.inf
        for index in reversed(range(len(lines))):
            line = lines[index]
            position = line[SIMULATED_TIME_KEY], line["step"], "eval_final" in line, line.get("eval_step", 0)
            if position < next_position:
                next_position = position
            else:
                del lines[index]


def _remove_pauses(run: RunData) -> None:
    """Shift timestamps to omit the time between a stop and a manual resume. Automatic restarts are not omitted."""
    lines = run.worker_lines
    if not run.environment.get("job") or not all("seconds" in line for line in lines):
        return
    restart_times = [event["time"] for event in run.events if event["event"].startswith("restart")]
    intervals = sorted((line["time"] - line["seconds"], line["time"]) for line in lines)
    pauses = []
    trained_until = intervals[0][0]
    for start, end in intervals:
        if start - trained_until > _MIN_PAUSE_S and not any(trained_until < t < start for t in restart_times):
            pauses.append((trained_until, start))
        trained_until = max(trained_until, end)
    for line in lines + run.evaluations + run.events:
        line["time"] -= sum(min(line["time"], end) - start for start, end in pauses if start < line["time"])


def _end_time(workers: dict[int, list[MetricsLine]]) -> float:
    return float(max(lines[-1]["time"] for lines in workers.values()))


def _upgrade_version_1(
    config: dict[str, Any], environment: dict[str, Any], workers: dict[int, list[MetricsLine]]
) -> None:
    """Fill in the fields that version 1 of the run directory format lacks."""
    environment["samples_per_step"] = config.get("data.batch_size", 1) * config.get("train.grad_accum_steps", 1)
    for lines in workers.values():
        for line in lines:
            line.setdefault("job_step", line["step"])


def _start_time(first_lines: list[MetricsLine], config: dict[str, Any], environment: dict[str, Any]) -> float:
    """Estimate the Unix time at which training started, by working back from each worker's first metrics record."""
    if all("seconds" in line for line in first_lines):
        return float(min(line["time"] - line["seconds"] for line in first_lines))

    def estimate_start(line: MetricsLine, samples_per_step: float, throughput: float | None) -> float:
        steps = min(line["step"], config.get("run.log_every", 1))
        return float(line["time"] - (samples_per_step * steps / throughput if throughput else 0.0))

    batch_size = environment["samples_per_step"]
    first_line = min(first_lines, key=lambda line: line["time"])
    if "part" not in first_line.get("exchange", {}):
        return min(estimate_start(line, batch_size, line.get("samples_per_second")) for line in first_lines)
    # With load balancing, local batch sizes vary, so use the global batch size and the total throughput.
    first_step_lines = [line for line in first_lines if line["step"] == first_line["step"]]
    global_batch_size = sum(line["exchange"]["part"] for line in first_step_lines)
    return estimate_start(first_line, global_batch_size, sum(line["samples_per_second"] for line in first_step_lines))
