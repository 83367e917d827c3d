"""Entry point of a YAML job's worker, which the supervisor starts: `yaml_main CONFIG RESUME [KEY=VALUE ...]`."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from gosgd.launch.errors import concise_deprecation_warnings
from gosgd.launch.process_setup import (
    add_working_directory_to_path,
    ensure_utf8_mode,
    restore_standard_streams,
    signals_blocked,
)
from gosgd.launch.workers.worker_main import run_as_worker


def main(arguments: Sequence[str]) -> NoReturn:
    """Train, then exit with 0, with 2 after a user error, or with 1 after any other failure.

    The arguments are the run's `config.resolved.yaml`, 1 to resume or 0, and overrides.
    """
    config_path, resume_flag, *overrides = arguments

    def train() -> int:
        with signals_blocked():
            add_working_directory_to_path()
            from gosgd.launch.workers.yaml_worker import train_worker
        return train_worker(config_path, overrides, resume_flag == "1")

    restore_standard_streams()
    with concise_deprecation_warnings():
        run_as_worker(train, Path(config_path).parent)


if __name__ == "__main__":
    ensure_utf8_mode()
    main(sys.argv[1:])
