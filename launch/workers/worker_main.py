"""The life cycle that all worker processes share: signals, exit code and cleanup."""

import signal
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from gosgd.launch.errors import FAILED, exit_code
from gosgd.launch.process_setup import (
    clean_up_after_launcher,
    end_process,
    exit_on_signals,
    exit_when_launcher_dies,
    fork_by_default,
    restore_python_path,
    signals_blocked,
)


def run_as_worker(main_fn: Callable[[], int], run_directory: Path) -> NoReturn:
    """Run `main_fn` and exit with its return value. The process also exits on a stop signal or if its launcher dies."""
    exit_status = FAILED
    restore_python_path()
    fork_by_default()
    exit_on_signals()
    try:
        with signals_blocked():
            exit_when_launcher_dies()
        exit_status = main_fn()
    except SystemExit as end:  # raised by user code, or by a stop signal outside the training loop
        exit_status = exit_code(end)
    except BaseException:
        traceback.print_exc()
    finally:
        signal.signal(signal.SIGUSR2, signal.SIG_IGN)  # SLURM scripts resend SIGUSR2, which must not abort cleanup
        clean_up_after_launcher(run_directory)
    end_process(exit_status)
