"""Runs one worker process: signals, imports, training, exit code."""

from __future__ import annotations

import signal
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NoReturn

from gosgd.launch.errors import FAILED, exit_code
from gosgd.launch.process_setup import (
    add_working_directory_to_path,
    clean_up_after_launcher,
    end_process,
    end_with_launcher,
    exit_on_signals,
    restore_python_path,
    signals_blocked,
)


def run(config: str, overrides: Sequence[str], resume: bool) -> NoReturn:
    """Train as the worker of a YAML job that a supervisor has started, then end this process.

    The exit code is 0 after training, 2 after a user error and 1 after any other failure.
    """

    def train() -> int:
        with signals_blocked():
            add_working_directory_to_path()
            from gosgd.launch.workers.yaml_worker import train_worker
        return train_worker(config, overrides, resume)

    run_as_worker(train, Path(config).parent)


def run_as_worker(work: Callable[[], int], run_directory: Path) -> NoReturn:
    """Call `work` in a process that ends on signals and with its launcher, then end it with the result as exit code."""
    code = FAILED
    restore_python_path()
    exit_on_signals()
    try:
        with signals_blocked():
            end_with_launcher()
        code = work()
    except SystemExit as end:  # a signal before or after training, or the user's code
        code = exit_code(end)
    except BaseException:
        traceback.print_exc()
    finally:
        signal.signal(signal.SIGUSR2, signal.SIG_IGN)  # a second signal would kill the interpreter during its exit
        clean_up_after_launcher(run_directory)
    end_process(code)
