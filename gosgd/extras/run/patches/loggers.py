"""Patches logging libraries, so that a restarted script continues its existing logs without duplicate entries.

A logger can lose minutes of buffered entries when its process fails. If the log can be read back, the restarted script
adds the missing entries while it replays those steps.
"""

import csv
import functools
import math
import os
import re
import struct
import sys
import zlib
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from gosgd.extras.run.recovery.log_files import LogFiles
from gosgd.extras.run.recovery.wandb_rows import WandbRows
from gosgd.extras.run.strategy import Function
from gosgd.utils.patches import when_imported, wrap
from gosgd.utils.safeguard import Safeguard

_LOGGED_ENTRIES = "_gosgd_earlier"
"""Name of the attribute, added to a library's writer, that counts the entries logged before the restart."""
_RECORD_HEADER, _RECORD_FOOTER = struct.Struct("<QI"), 4
_PATH_UP_TO_TIMESTAMP = re.compile(r"(.*?/|)[^/]*(\d\d[-_:.]\d\d[-_:.]\d\d|\d{8})[^/]*")
_LIGHTNING = ("lightning.fabric", "lightning.pytorch", "lightning_fabric", "pytorch_lightning")


def patch_loggers(logs: LogFiles) -> None:
    for name in ("tensorboard.summary.writer.event_file_writer", "tensorboardX.event_file_writer"):
        when_imported(name, functools.partial(_patch_tensorboard, logs))
    for package in _LIGHTNING:
        when_imported(f"{package}.loggers.tensorboard", lambda module: _keep_version(logs, module.TensorBoardLogger))
    for package in ("lightning.fabric", "lightning_fabric"):  # the Trainer's CSV logger inherits from Fabric's
        when_imported(f"{package}.loggers.csv_logs", functools.partial(_patch_csv_logger, logs))
    for package in ("lightning.pytorch", "pytorch_lightning"):
        when_imported(f"{package}.callbacks.model_checkpoint", functools.partial(_patch_checkpoint_names, logs))
    when_imported("wandb", functools.partial(_patch_wandb, logs))
    when_imported("mlflow.tracking._tracking_service.client", functools.partial(_patch_mlflow, logs))


def _consume_duplicate(earlier: Counter[Any], entry: Any) -> bool:
    """Return whether `entry` was already logged before the restart, and if so decrement its count in `earlier`."""
    if earlier[entry] > 0:
        earlier[entry] -= 1
        return True
    return False


# ---- TensorBoard


def _patch_tensorboard(logs: LogFiles, module: Any) -> None:
    folders: dict[str, str] = {}

    def continued(folder: str) -> str:
        """If `folder` contains a timestamp, return the folder that was used before the first restart instead."""
        if (match := _PATH_UP_TO_TIMESTAMP.match(folder)) is None:
            return folder
        if match[0] not in folders:
            kind = f"folder-{zlib.crc32(os.fsencode(match[1])):x}"
            folders[match[0]] = logs.remember(kind, lambda: match[0])[0]
        return folders[match[0]] + folder[match.end() :]

    @wrap("tensorboard", module.EventFileWriter, "__init__")
    def begin(original: Function, writer: Any, logdir: Any, *arguments: Any, **options: Any) -> None:
        earlier: Counter[Any] = Counter()
        if logs.is_followed and not str(Path(logdir).absolute()).startswith(logs.exempt):
            logdir, began_at = continued(os.fspath(logdir)), logs.time_of_first_start()
            files = [path for path in Path(logdir).glob("*tfevents*") if path.stat().st_mtime >= began_at]
            events = (module.event_pb2.Event.FromString(data) for path in files for data in _records(path))
            earlier.update(map(_event_key, events))
        vars(writer)[_LOGGED_ENTRIES] = earlier
        original(writer, logdir, *arguments, **options)

    @wrap("tensorboard", module.EventFileWriter, "add_event")
    def add_event(original: Function, writer: Any, event: Any) -> None:
        earlier = vars(writer).get(_LOGGED_ENTRIES) if logs.may_repeat else None
        if not earlier or not event.HasField("summary") or not _consume_duplicate(earlier, _event_key(event)):
            original(writer, event)


def _event_key(event: Any) -> tuple[Any, ...]:
    return event.step, *(sys.intern(value.tag) for value in event.summary.value)


def _records(path: Path) -> Iterator[bytes]:
    """Yield an event file's complete records. TensorBoard's reader would spend minutes on a long run's checksums."""
    with path.open("rb") as file:
        while len(header := file.read(_RECORD_HEADER.size)) == _RECORD_HEADER.size:
            size = _RECORD_HEADER.unpack(header)[0] + _RECORD_FOOTER
            if len(data := file.read(size)) == size:
                yield data[:-_RECORD_FOOTER]


# ---- Lightning


def _keep_version(logs: LogFiles, kind: Any) -> None:
    """Make a Lightning logger class reuse its original `version_N` folder after a restart."""

    @wrap("lightning", kind, "_get_next_version")
    def next_version(original: Function, logger: Any) -> Any:
        return logs.remember("version", lambda: original(logger))[0] if logs.is_followed else original(logger)


def _patch_checkpoint_names(logs: LogFiles, module: Any) -> None:
    @wrap("lightning", module.ModelCheckpoint, "file_exists")
    def exists(original: Function, callback: Any, filepath: Any, trainer: Any) -> Any:
        """Hide a checkpoint that this step saved before the restart, or Lightning would save a `-v1` duplicate."""
        path, began_at = Path(filepath), logs.time_of_first_start() if logs.is_followed else math.inf
        is_forgotten = path.exists() and path.stat().st_mtime >= began_at and filepath not in callback.best_k_models
        if is_forgotten and logs.is_step_logged:
            filepath = f"{filepath}.absent"
        return original(callback, filepath, trainer)


def _patch_csv_logger(logs: LogFiles, module: Any) -> None:
    _keep_version(logs, module.CSVLogger)
    kind = module._ExperimentWriter

    @wrap("lightning", kind, "_check_log_dir_exists")
    def keep_rows(original: Function, writer: Any) -> None:
        """Keep the CSV file from before the restart, which Lightning would delete, and count its rows."""
        path = Path(writer.metrics_file_path)
        began_at = logs.time_of_first_start() if logs.is_followed else math.inf
        if logs.is_followed:
            logs.exempt += (str(path.absolute()),)
        if not path.is_file() or path.stat().st_mtime < began_at:
            original(writer)
            return
        with path.open(newline="") as file:
            rows = csv.DictReader(file)
            vars(writer)[_LOGGED_ENTRIES] = Counter((row["step"], *sorted(filter(row.get, row))) for row in rows)
            writer.metrics_keys = list(rows.fieldnames or ())
        if not writer.metrics_keys:
            path.unlink()

    @wrap("lightning", kind, "save")
    def save(original: Function, writer: Any) -> None:
        if logs.may_repeat and (earlier := vars(writer).get(_LOGGED_ENTRIES)):
            writer.metrics = [
                row for row in writer.metrics if not _consume_duplicate(earlier, (str(row["step"]), *sorted(row)))
            ]
        original(writer)


# ---- Weights & Biases


def _patch_wandb(logs: LogFiles, module: Any) -> None:
    rows: dict[str, WandbRows] = {}

    def begin_or_resume(begin: Function, options: dict[str, Any]) -> Any:
        if options.get("id") or os.environ.get("WANDB_RUN_ID"):
            return begin(**options)
        begun = functools.cache(lambda: begin(**options))
        name, is_known = logs.remember("wandb", lambda: begun().id)
        return begin(**options | {"id": name, "resume": "allow"}) if is_known else begun()

    @wrap("wandb", module, "init")
    def initialize(original: Function, *arguments: Any, **options: Any) -> Any:
        if not logs.is_followed:
            return original(*arguments, **options)
        run = begin_or_resume(functools.partial(original, *arguments), options)
        with Safeguard.with_warning("the recovery of lost Weights & Biases metrics"):
            if run.settings.mode not in ("disabled", "shared") and run.id not in rows:  # those modes have no steps
                first_step, is_continued = logs.remember("wandb-step", lambda: run.step)
                if is_continued:
                    rows[run.id] = WandbRows(run, first_step, logs.time_of_first_start())
        return run

    @wrap("wandb", module.sdk.wandb_run.Run, "log")
    def log(original: Function, run: Any, data: Any, step: Any = None, commit: Any = None, **options: Any) -> None:
        """Skip a `log` call that was already made before the restart, unless its data was lost."""
        is_lost = bool(rows) and run.id in rows and not rows[run.id].is_stored(step, commit)
        if not logs.is_followed or logs.is_new_call() or is_lost:
            original(run, data, step, commit, **options)


# ---- MLflow


def _patch_mlflow(logs: LogFiles, module: Any) -> None:
    kind = module.TrackingServiceClient
    earlier: dict[tuple[str, str], Counter[int]] = {}
    parameters: dict[str, set[str]] = {}

    def is_known(client: Any, run: str, key: str, step: int | None) -> bool:
        if run not in parameters or not logs.may_repeat:
            return False
        if (run, key) not in earlier:
            earlier[run, key] = Counter(one.step for one in client.get_metric_history(run, key))
        return _consume_duplicate(earlier[run, key], step or 0)

    @wrap("mlflow", kind, "create_run")
    def create_run(original: Function, client: Any, *arguments: Any, **options: Any) -> Any:
        if not logs.is_followed:
            return original(client, *arguments, **options)
        run, is_continued = logs.remember("mlflow", lambda: original(client, *arguments, **options).info.run_id)
        if is_continued:
            client.update_run(run, status="RUNNING")
            parameters[run] = set(client.get_run(run).data.params)
        return client.get_run(run)

    @wrap("mlflow", kind, "log_metric")
    def log_metric(
        original: Function,
        client: Any,
        run_id: str,
        key: str,
        value: Any,
        timestamp: Any = None,
        step: Any = None,
        *arguments: Any,
        **options: Any,
    ) -> Any:
        if is_known(client, run_id, key, step):
            return client.log_batch(run_id, synchronous=options.get("synchronous", True))
        return original(client, run_id, key, value, timestamp, step, *arguments, **options)

    @wrap("mlflow", kind, "log_param")
    def log_param(
        original: Function, client: Any, run_id: str, key: str, value: Any, *arguments: Any, **options: Any
    ) -> Any:
        """Log the parameter's value from before the restart, because MLflow rejects a changed value."""
        if key in parameters.get(run_id, ()):
            value = client.get_run(run_id).data.params[key]
        return original(client, run_id, key, value, *arguments, **options)

    @wrap("mlflow", kind, "log_batch")
    def log_batch(
        original: Function,
        client: Any,
        run_id: str,
        metrics: Any = (),
        params: Any = (),
        *arguments: Any,
        **options: Any,
    ) -> Any:
        metrics = [one for one in metrics if not is_known(client, run_id, one.key, one.step)]
        params = [one for one in params if one.key not in parameters.get(run_id, ())]
        return original(client, run_id, metrics, params, *arguments, **options)
