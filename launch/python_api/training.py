"""Implements `gosgd.train`, which runs a training job from Python."""

import json
import numbers
import os
import re
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from gosgd.configs import stored_objects
from gosgd.configs.loader import dump_value
from gosgd.launch.argument_parser import NOT_RESUMED
from gosgd.launch.errors import RunFailedError
from gosgd.launch.process_setup import is_worker
from gosgd.launch.python_api.launcher_main import CALLER_PID_ENV, OUTCOME_FILE, REQUEST_FILE, TrainOutcome, TrainRequest
from gosgd.launch.python_api.launcher_process import run_launcher, translate_cli_flags
from gosgd.launch.python_api.object_store import ObjectStore
from gosgd.launch.python_api.plain_config import serialize_overrides, to_yaml_value
from gosgd.launch.supervisor.exit_message import describe_exit
from gosgd.trainers.evaluation.stored_run import Run, open_run
from gosgd.utils.errors import UserError
from gosgd.utils.launcher_variables import check_single_task, join_launcher

_CONFIG_FILE = "config.yaml"


def train(
    config: str | os.PathLike[str] | Mapping[str, Any],
    overrides: Sequence[str] | Mapping[str, Any] = (),
    workers: int | None = None,
    *,
    resume: str | os.PathLike[str] = NOT_RESUMED,
) -> Run:
    """Train on this machine as `gosgd train` does, and return the finished run.

    Wherever YAML accepts `module:name`, a dictionary may contain the function or class itself, even one defined in a
    notebook cell. `exchange.schedule` may also be a mixing matrix, given as an array.

    Args:
        config: the name of a built-in recipe, a YAML file, or its content as a dictionary.
        overrides: `KEY=VALUE` strings, or a dictionary from such keys to values.
        workers: number of workers; `run.workers` by default.
        resume: `never`; `auto` to continue the run in `run.dir` if there is one; or the directory of an earlier run.

    Raises:
        ValueError: the configuration is invalid.
        RunFailedError: the job has failed, or a signal to its processes has stopped it.
        KeyboardInterrupt: on Ctrl-C, after the workers have saved a checkpoint and exited. A second Ctrl-C kills them.
    """
    _check_caller(workers)
    if workers is not None and not isinstance(workers, numbers.Integral):
        raise UserError(f"workers: got {workers!r}, expected an integer")
    if not isinstance(resume, str | os.PathLike):
        raise UserError(f"resume: got {resume!r}, expected 'never', 'auto' or the directory of an earlier run")
    with tempfile.TemporaryDirectory(prefix="gosgd_train_") as temp_dir:
        folder = Path(temp_dir)
        store = ObjectStore(folder)
        request = TrainRequest(
            config=_config_source(config, folder, store),
            overrides=serialize_overrides(overrides, store),
            workers=None if workers is None else int(workers),
            resume=os.fspath(resume),
            search_dirs=[*map(str, stored_objects.search_path), temp_dir],
        )
        (folder / REQUEST_FILE).write_text(json.dumps(request))
        if exit_code := run_launcher(folder):
            raise RunFailedError(f"the launcher of the job {describe_exit(exit_code)}; see its output above")
        outcome = TrainOutcome(*json.loads((folder / OUTCOME_FILE).read_text()))
    if outcome.user_error:
        message = re.sub(rf"{re.escape(str(folder / _CONFIG_FILE))}(:\d+)?", "config", outcome.user_error)
        raise UserError(translate_cli_flags(message))
    if outcome.failure:
        raise RunFailedError(translate_cli_flags(outcome.failure))
    # Make the run's pickled objects importable, so that its `config` can be passed to train() again.
    stored_objects.add_to_search_path(Path(outcome.directory))
    return open_run(outcome.directory)


def _check_caller(workers: int | None) -> None:
    if CALLER_PID_ENV in os.environ:
        raise UserError(
            "gosgd.train() was called again when the job's processes imported your module; put the call under `if"
            " __name__ == '__main__':`"
        )
    if is_worker():
        raise UserError(
            "gosgd.train() was called in a worker of torchrun or gosgd, but starts its own workers; run the script with"
            " python, or use gosgd.attach()"
        )
    check_single_task("gosgd.train()", "use --ntasks=1, or `srun gosgd train`")
    join_launcher(is_command=True, own_workers=workers)


def _config_source(config: Any, folder: Path, store: ObjectStore) -> str:
    """Return `config` as a file path or built-in config name. A dictionary is first saved as YAML in `folder`."""
    if isinstance(config, str | os.PathLike):
        return os.fsdecode(config)
    if not isinstance(config, Mapping):
        raise UserError(f"config: got {config!r:.60}, expected the name of a recipe, a YAML file or a dictionary")
    lines = [f"{dump_value(key)}: {dump_value(value)}\n" for key, value in to_yaml_value(config, "", store).items()]
    (folder / _CONFIG_FILE).write_text("".join(lines), encoding="utf-8")
    return str(folder / _CONFIG_FILE)
