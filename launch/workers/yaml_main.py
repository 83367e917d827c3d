"""Entry point of a `gosgd train` worker process: `yaml_main CONFIG RESUME [KEY=VALUE ...]`."""

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from gosgd.launch.process_setup import (
    add_working_directory_to_path,
    restore_standard_streams,
    signals_blocked,
)
from gosgd.launch.workers.worker_main import run_as_worker


def main(arguments: Sequence[str]) -> NoReturn:
    """Train, then exit with code 0 on success, 2 for invalid input, or 1 for any other failure.

    `arguments` holds the config path, a resume flag ("1" or "0"), and `key=value` overrides.
    """
    config_path, resume_flag, *overrides = arguments

    def train() -> int:
        with signals_blocked():
            add_working_directory_to_path()
            from gosgd.launch.workers.yaml_worker import train_worker
        return train_worker(config_path, overrides, resume_flag == "1")

    restore_standard_streams()
    run_as_worker(train, Path(config_path).parent)


if __name__ == "__main__":
    main(sys.argv[1:])
