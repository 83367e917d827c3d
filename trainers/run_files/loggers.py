"""Writes metrics as JSON lines, and forwards them to TensorBoard, Weights & Biases, MLflow or custom functions."""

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
from typing import Any, NamedTuple, Protocol

from gosgd.configs.loader import flatten
from gosgd.configs.user_components import check_call, import_callable
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.run_options import RunOptions
from gosgd.utils.atomic_files import append, open_to_append, to_json
from gosgd.utils.errors import UserError
from gosgd.utils.secret_options import mask_secrets

_log = logging.getLogger("gosgd")
_MAX_QUEUED_RECORDS = 10_000
"""Maximum number of records queued for a slow logger. Additional records are dropped."""


class MetricsRecord(NamedTuple):
    """The metrics of one step. Nested metric names are joined with a slash, as in `exchange/sent_bytes`."""

    step: int
    time: float
    figures: dict[str, float]  # metric values by name


Logger = Callable[[Iterator[MetricsRecord]], None]
"""A function that consumes a stream of metrics records in a background thread."""


class LoggedConfig(Protocol):
    """A job's configuration, as far as loggers need it: their options, and the hyperparameters to record."""

    @property
    def run(self) -> RunOptions: ...

    def model_dump(self, *, mode: str) -> dict[str, Any]: ...


class Metrics:
    """Writes metrics to a JSON-lines file and to loggers such as TensorBoard. Write errors do not interrupt training.

    Args:
        path: JSON-lines file; a resumed run appends to it.
        loggers: additional loggers by name. Each logger runs in a separate thread and stops at its first error.
    """

    def __init__(self, path: Path, loggers: Mapping[str, Logger] | None = None) -> None:
        self._path = path
        self._file: int | None = None  # file descriptor, opened on the first write
        self._lines_lost = 0
        self._loggers = loggers or {}
        self._threads: list[_LoggerThread] = []

    def write(self, step: int, metrics: dict[str, Any]) -> None:
        """Append a JSON line with the step, a Unix timestamp and the metrics. NaN and infinity are written as null.

        After write failures, the line's `lines_lost` field reports how many preceding lines are missing.
        """
        record = {"step": step, "time": time.time(), **metrics}
        if self._lines_lost:
            record["lines_lost"] = self._lines_lost
        try:
            if self._file is None:
                self._file = open_to_append(self._path)
            append(self._file, f"{to_json(record)}\n".encode())
            self._lines_lost = 0
        except OSError as error:
            if self._file is not None:  # reopen next time, because a network file system handle can stay stale
                with contextlib.suppress(OSError):
                    os.close(self._file)
                self._file = None
            self._lines_lost += 1
            if self._lines_lost == 1:
                _log.warning("%s: metrics of step %d not written, training continues: %s", self._path, step, error)
        if not self._threads:
            self._threads = [_LoggerThread(name, logger) for name, logger in self._loggers.items()]
        for thread in self._threads:
            thread.send(MetricsRecord(step, record["time"], flatten_scalars(metrics)))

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
        self._logger_name, self._logger, self._step = name, logger, 0
        self._queue: queue.SimpleQueue[MetricsRecord | None] = queue.SimpleQueue()
        self.start()

    def send(self, line: MetricsRecord | None) -> None:
        """Queue a record for the logger. None signals the end of the stream."""
        if line is None or (self.is_alive() and self._queue.qsize() < _MAX_QUEUED_RECORDS):
            self._queue.put(line)

    def run(self) -> None:
        try:
            self._logger(self._iter_records())
        except Exception as error:  # a package or the user's function may raise anything
            _log.warning(
                "logger %s has failed after step %d, training continues: %s: %s",
                *(self._logger_name, self._step, type(error).__name__, error),
            )

    def _iter_records(self) -> Iterator[MetricsRecord]:
        while (record := self._queue.get()) is not None:
            self._step = record.step
            yield record


def flatten_scalars(metrics: dict[str, Any]) -> dict[str, float]:
    """Flatten nested metrics, joining keys with `/` and dropping non-numeric values."""
    return {
        name: float(value)
        for name, value in flatten(metrics, "/").items()
        if isinstance(value, int | float) and not isinstance(value, bool)
    }


def check_logger_names(names: list[str]) -> None:
    """Raise `UserError` if a logger in `run.loggers` is unknown, not installed, or cannot be imported or called."""
    for name in names:
        if ":" in name:
            check_call("logger", name, import_callable("logger", name, "a function"), "worker-0", 1, {})
        elif name not in _LOGGERS:
            raise UserError(f"got unknown logger {name!r}, expected {', '.join(_LOGGERS)} or 'package.module:function'")
        elif (spec := find_spec(name)) is None or spec.origin is None:  # a ./wandb log folder has a spec but no origin
            raise UserError(f"logger {name!r} needs a package: pip install {name}")


def build(run: LoggedConfig, directory: RunDirectory, series: str) -> dict[str, Logger]:
    """Build the run's loggers by name. `series` is "worker-<rank>", or "consensus" for the averaged model's metrics."""
    names = ["tensorboard"] * run.run.tensorboard + run.run.loggers
    built_in = _LOGGERS
    if series == "consensus":  # log hyperparameters only once, so that TensorBoard shows one row per run
        built_in = built_in | {"tensorboard": partial(tensorboard, config=mask_secrets(run.model_dump(mode="json")))}
    return {name: partial(built_in.get(name) or partial(_run_custom_logger, name), directory, series) for name in names}


def open_metrics(path: Path, run: LoggedConfig, directory: RunDirectory, series: str, enabled: bool) -> Metrics:
    """Open a metrics writer. Only one process per worker logs; the others pass `enabled=False`."""
    return Metrics(path, build(run, directory, series)) if enabled else Metrics(Path(os.devnull))


def tensorboard(
    directory: RunDirectory, series: str, lines: Iterator[MetricsRecord], config: dict[str, Any] | None = None
) -> None:
    """Log scalars to TensorBoard, and `config` as hyperparameters."""
    # This stub module stops TensorBoard from importing TensorFlow just to create a file.
    sys.modules.setdefault("tensorboard.compat.notf", ModuleType("notf"))
    from torch.utils.tensorboard import SummaryWriter

    with SummaryWriter(str(directory.tensorboard / series), flush_secs=10) as writer:
        if config is not None and writer.file_writer is not None:
            writer.file_writer.add_summary(_hparams_summary(config, f"{directory.path.name}-{directory.identity}"))
        for step, timestamp, metrics in lines:
            for name, value in metrics.items():
                writer.add_scalar(name, value, step, walltime=timestamp)


def _hparams_summary(config: dict[str, Any], trial_id: str) -> Any:
    """Build the hparams protobuf directly. With `add_hparams`, TensorBoard shows only one run's hparam columns."""
    from tensorboard.plugins.hparams.summary_v2 import hparams_pb

    values = {
        key: value if isinstance(value, int | float | str) else to_json(value)
        for key, value in flatten(config).items()
        if value is not None
    }
    return hparams_pb(values, trial_id=trial_id)


def wandb(directory: RunDirectory, series: str, lines: Iterator[MetricsRecord]) -> None:
    """Log one worker's or the averaged model's metrics as a Weights & Biases run, which is continued on resume.

    Settings come from environment variables such as WANDB_PROJECT and WANDB_MODE.
    """
    if "WANDB_SWEEP_ID" in os.environ and series != "consensus":
        return  # in a W&B sweep all processes share one run, so log only the averaged model's metrics
    from wandb import Settings, init

    with init(
        project=os.environ.get("WANDB_PROJECT", "gosgd"),
        dir=os.environ.get("WANDB_DIR", directory.path),
        group=directory.path.name,
        name=series,
        id=f"{directory.identity}-{series}",
        resume="allow",
        config=mask_secrets(directory.read_config()),
        reinit="create_new",  # a process may log two W&B runs at once: training and evaluation metrics
        # The metadata of W&B include the command line.
        settings=Settings(console="off", quiet=True, x_disable_meta=mask_secrets(sys.argv) != sys.argv),
    ) as run:
        run.define_metric("*", step_metric="step")  # use a custom x-axis, since steps repeat after a restart
        for step, _, metrics in lines:
            run.log({"step": step, **metrics})


def mlflow(directory: RunDirectory, series: str, lines: Iterator[MetricsRecord]) -> None:
    """Log one worker's or the averaged model's metrics as an MLflow run, which is continued on resume.

    The server comes from MLFLOW_TRACKING_URI, the experiment from MLFLOW_EXPERIMENT_NAME.
    """
    from mlflow import MlflowClient, set_experiment
    from mlflow.entities import Metric, Param

    client = MlflowClient()
    experiment_id = set_experiment(os.environ.get("MLFLOW_EXPERIMENT_NAME", "gosgd")).experiment_id
    group, series_id = directory.path.name, f"{directory.identity}-{series}"
    if existing_runs := client.search_runs([experiment_id], f"tags.series = '{series_id}'"):
        run_id = existing_runs[0].info.run_id
    else:
        tags = {"series": series_id, "group": group}
        run_id = client.create_run(experiment_id, run_name=f"{group}/{series}", tags=tags).info.run_id
        config = flatten(mask_secrets(directory.read_config()))
        client.log_batch(
            run_id, params=[Param(sanitize_mlflow_key(name), str(value)) for name, value in config.items()]
        )
    for step, timestamp, metrics in lines:
        batch = [
            Metric(sanitize_mlflow_key(name), value, int(1000 * timestamp), step) for name, value in metrics.items()
        ]
        client.log_batch(run_id, batch)
    client.set_terminated(run_id)


def sanitize_mlflow_key(name: str) -> str:
    """Replace characters that MLflow rejects, as in `recall@5` or `features.*`, with underscores."""
    return re.sub(r"[^\w/. -]", "_", name)


def _run_custom_logger(path: str, directory: RunDirectory, series: str, records: Iterator[MetricsRecord]) -> None:
    log_fn = import_callable("logger", path, "a function")
    for step, _, metrics in records:
        log_fn(series, step, metrics)


_LOGGERS: dict[str, Callable[[RunDirectory, str, Iterator[MetricsRecord]], None]] = {
    "tensorboard": tensorboard,
    "wandb": wandb,
    "mlflow": mlflow,
}
