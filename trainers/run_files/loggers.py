"""Metrics as JSON lines, which TensorBoard, Weights & Biases, MLflow or custom functions also receive."""

from __future__ import annotations

import contextlib
import logging
import os
import queue
import re
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

import yaml

from gosgd.configs.loader import flatten
from gosgd.configs.user_components import check_call, import_callable
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.atomic_files import append, open_to_append, to_json
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")
_MOST_WAITING = 10_000
"""Lines that wait for a slow logger; later ones are omitted."""


class MetricsRecord(NamedTuple):
    """Metrics of one step; `figures` has names such as `exchange/mass`."""

    step: int
    time: float
    figures: dict[str, float]


Logger = Callable[[Iterator[MetricsRecord]], None]
"""Function that runs in a thread and processes lines until there are no more."""


class Metrics:
    """Metrics of a worker or of the consensus model. If a line cannot be written, training continues.

    Args:
        path: JSON-lines file; a resumed run appends to it.
        loggers: other receivers by name; each one runs in a thread, and is stopped by its first error.
    """

    def __init__(self, path: Path, loggers: Mapping[str, Logger] | None = None) -> None:
        self._path = path
        self._file: int | None = None
        self._lines_lost = 0
        self._loggers = loggers or {}
        self._threads: list[_LoggerThread] = []

    def write(self, step: int, figures: dict[str, Any]) -> None:
        """Write a line with the step, the time in seconds since 1970 and the figures; null replaces NaN and infinities.

        `lines_lost` is the number of lines before this one that could not be written.
        """
        line = {"step": step, "time": time.time(), **figures}
        if self._lines_lost:
            line["lines_lost"] = self._lines_lost
        try:
            if self._file is None:
                self._file = open_to_append(self._path)
            append(self._file, f"{to_json(line)}\n".encode())
            self._lines_lost = 0
        except OSError as error:
            if self._file is not None:  # a network file system may refuse an open file for ever, but not a new one
                with contextlib.suppress(OSError):
                    os.close(self._file)
                self._file = None
            self._lines_lost += 1
            if self._lines_lost == 1:
                _log.warning("%s: metrics of step %d not written, training continues: %s", self._path, step, error)
        if not self._threads:
            self._threads = [_LoggerThread(name, logger) for name, logger in self._loggers.items()]
        for thread in self._threads:
            thread.send(MetricsRecord(step, line["time"], numbers(figures)))

    def close(self, timeout_s: float = 60.0) -> None:
        """Close the file, and wait until the loggers have processed all lines, for `timeout_s` at most."""
        if self._file is not None:
            os.close(self._file)
        deadline = time.monotonic() + timeout_s
        for thread in self._threads:
            thread.send(None)
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.monotonic()))


class _LoggerThread(threading.Thread):
    """Runs a logger, so that training does not wait for its imports or for a network."""

    def __init__(self, name: str, logger: Logger) -> None:
        super().__init__(name=f"logger {name}", daemon=True)
        self._receiver, self._logger, self._step = name, logger, 0
        self._lines: queue.SimpleQueue[MetricsRecord | None] = queue.SimpleQueue()
        self.start()

    def send(self, line: MetricsRecord | None) -> None:
        """Add a line, or None for the end."""
        if line is None or (self.is_alive() and self._lines.qsize() < _MOST_WAITING):
            self._lines.put(line)

    def run(self) -> None:
        try:
            self._logger(self._received())
        except Exception as error:  # a package or the user's function may raise anything
            _log.warning(
                "logger %s has failed after step %d, training continues: %s: %s",
                *(self._receiver, self._step, type(error).__name__, error),
            )

    def _received(self) -> Iterator[MetricsRecord]:
        while (line := self._lines.get()) is not None:
            self._step = line.step
            yield line


def numbers(figures: dict[str, Any]) -> dict[str, float]:
    """Numbers of nested dictionaries, with keys joined by `/`; other values are omitted."""
    return {
        name: float(value)
        for name, value in flatten(figures, "/").items()
        if isinstance(value, int | float) and not isinstance(value, bool)
    }


def check(names: list[str]) -> None:
    """Check `run.loggers`.

    Raises:
        UserError: a name is unknown, a package is not installed, or a function cannot be imported or called.
    """
    for name in names:
        if ":" in name:
            check_call("logger", name, import_callable("logger", name, "a function"), "worker-0", 1, {})
        elif name not in _LOGGERS:
            raise UserError(f"got unknown logger {name!r}, expected {', '.join(_LOGGERS)} or 'package.module:function'")
        elif (found := find_spec(name)) is None or found.origin is None:  # or the folder that wandb has made here
            raise UserError(f"logger {name!r} needs a package: pip install {name}")


def build(run: RunConfig, directory: RunDirectory, series: str) -> dict[str, Logger]:
    """Loggers of a run by name.

    Args:
        series: `worker-K` or `consensus`.
    """
    names = ["tensorboard"] * run.run.tensorboard + run.run.loggers
    known = _LOGGERS
    if series == "consensus":  # so that TensorBoard's table has one row for each run
        known = known | {"tensorboard": partial(tensorboard, config=run.model_dump(mode="json"))}
    return {name: partial(known.get(name) or partial(_call, name), directory, series) for name in names}


def open_metrics(path: Path, run: RunConfig, directory: RunDirectory, series: str, written: bool) -> Metrics:
    """Metrics of one series; discarded unless `written`, because one process of a worker writes for all."""
    return Metrics(path, build(run, directory, series)) if written else Metrics(Path(os.devnull))


def tensorboard(
    directory: RunDirectory, series: str, lines: Iterator[MetricsRecord], config: dict[str, Any] | None = None
) -> None:
    """Write scalars for TensorBoard, and the configuration as their hyperparameters."""
    # Otherwise TensorBoard imports TensorFlow, if it is installed, to create a file.
    sys.modules.setdefault("tensorboard.compat.notf", ModuleType("notf"))
    from torch.utils.tensorboard import SummaryWriter

    with SummaryWriter(str(directory.tensorboard / series), flush_secs=10) as writer:
        if config is not None and writer.file_writer is not None:
            writer.file_writer.add_summary(_hyperparameters(config, f"{directory.path.name}-{directory.identity}"))
        for step, now, figures in lines:
            for name, value in figures.items():
                writer.add_scalar(name, value, step, walltime=now)


def _hyperparameters(config: dict[str, Any], trial: str) -> Any:
    """Return the summary of a configuration. With `add_hparams`, TensorBoard would show only the keys of one run."""
    from tensorboard.plugins.hparams.summary_v2 import hparams_pb

    values = {
        key: value if isinstance(value, int | float | str) else to_json(value)
        for key, value in flatten(config).items()
        if value is not None
    }
    return hparams_pb(values, trial_id=trial)


def wandb(directory: RunDirectory, series: str, lines: Iterator[MetricsRecord]) -> None:
    """One group for each run directory, and one run of Weights & Biases for each series, which a resumed job continues.

    The project, the mode (offline) and more come from the environment, such as WANDB_PROJECT and WANDB_MODE.
    """
    if "WANDB_SWEEP_ID" in os.environ and series != "consensus":
        return  # the agent of a sweep gives all processes of a job the same run, and ignores `id`
    from wandb import Settings, init

    with init(
        project=os.environ.get("WANDB_PROJECT", "gosgd"),
        dir=os.environ.get("WANDB_DIR", directory.path),
        group=directory.path.name,
        name=series,
        id=f"{directory.identity}-{series}",
        resume="allow",
        config=yaml.safe_load(directory.resolved.read_text()),
        reinit="create_new",  # the series of a worker and of the consensus are in one process
        settings=Settings(console="off", quiet=True),
    ) as run:
        run.define_metric("*", step_metric="step")  # a restarted worker may repeat steps
        for step, _, figures in lines:
            run.log({"step": step, **figures})


def mlflow(directory: RunDirectory, series: str, lines: Iterator[MetricsRecord]) -> None:
    """One run of MLflow for each series, which a resumed job continues; the tag `group` is the run directory.

    The server comes from MLFLOW_TRACKING_URI, the experiment from MLFLOW_EXPERIMENT_NAME.
    """
    from mlflow import MlflowClient, set_experiment
    from mlflow.entities import Metric, Param

    client = MlflowClient()
    experiment = set_experiment(os.environ.get("MLFLOW_EXPERIMENT_NAME", "gosgd")).experiment_id
    group, identity = directory.path.name, f"{directory.identity}-{series}"
    if earlier := client.search_runs([experiment], f"tags.series = '{identity}'"):
        run = earlier[0].info.run_id
    else:
        tags = {"series": identity, "group": group}
        run = client.create_run(experiment, run_name=f"{group}/{series}", tags=tags).info.run_id
        config = flatten(yaml.safe_load(directory.resolved.read_text()))
        client.log_batch(run, params=[Param(mlflow_name(name), str(value)) for name, value in config.items()])
    for step, now, figures in lines:
        found = [Metric(mlflow_name(name), value, int(1000 * now), step) for name, value in figures.items()]
        client.log_batch(run, found)
    client.set_terminated(run)


def mlflow_name(name: str) -> str:
    """The name with `_` for all characters that MLflow refuses, as in `recall@5` or the layer pattern `features.*`."""
    return re.sub(r"[^\w/. -]", "_", name)


def _call(path: str, directory: RunDirectory, series: str, lines: Iterator[MetricsRecord]) -> None:
    """Call the user's function for each line."""
    function = import_callable("logger", path, "a function")
    for step, _, figures in lines:
        function(series, step, figures)


_LOGGERS: dict[str, Callable[[RunDirectory, str, Iterator[MetricsRecord]], None]] = {
    "tensorboard": tensorboard,
    "wandb": wandb,
    "mlflow": mlflow,
}
