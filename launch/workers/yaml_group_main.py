"""Entry point of the child processes that a worker spawns for FSDP (`train.shard`) or DDP (`train.replicate`)."""

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from gosgd.configs import load
from gosgd.gossip.runtime.job import Job
from gosgd.launch.errors import DONE, FAILED_CHECK
from gosgd.launch.process_setup import add_working_directory_to_path
from gosgd.launch.workers.group_processes import run_in_group
from gosgd.launch.workers.yaml_worker import create_worker, report_failed_check, start_reporter
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.checks import FailedCheckError
from gosgd.utils.loader_signals import protect_loader_workers
from gosgd.utils.stored_selection import selection_of_run


def main(arguments: Sequence[str]) -> NoReturn:
    """Train, then exit. `arguments` holds the config path, a resume flag ("1" or "0"), and `key=value` overrides."""
    config_path, resume_flag, *overrides = arguments

    def train(job: Job) -> int:
        start_reporter(job)
        add_working_directory_to_path()
        run = load(config_path, overrides, RunConfig).config
        directory = RunDirectory(Path(config_path).parent)
        try:
            with protect_loader_workers(), selection_of_run(directory.first_version()):
                create_worker(run, directory, job, resume_flag == "1").work()
            job.checks.raise_deferred()
        except FailedCheckError as error:
            report_failed_check(directory, job, error)
            return FAILED_CHECK
        return DONE

    run_in_group(train)


if __name__ == "__main__":
    main(sys.argv[1:])
