"""Plans to add workers to a running YAML job (`gosgd train --join`)."""

from __future__ import annotations

import dataclasses
import json
import os
from pathlib import Path

from gosgd.configs.errors import UserError
from gosgd.launch.job.job_membership import JobMembership as JobMembership
from gosgd.launch.job.plan import Plan, make_plan
from gosgd.launch.load_config import read
from gosgd.trainers.run_directory import RunDirectory, Running


def find_running_job(folder: str) -> Running:
    """Return the running job with this run directory.

    Raises:
        UserError: no such job is running on this host.
    """
    directory = RunDirectory(Path(folder).absolute())
    if not directory.resolved.is_file():
        raise UserError(f"--join: got {folder}, expected the run directory of a job that is running")
    directory.check_version()
    running = directory.running()
    if running is None and directory.locked():
        raise UserError(
            f"--join: got {folder}, whose job torchrun has started; expected one that gosgd train has started"
        )
    if running is None:
        ended = "has ended" if directory.summary.is_file() else "is not running on this host"
        raise UserError(
            f"--join: got {folder}, whose job {ended}; start it again with gosgd train CONFIG --resume {folder}"
        )
    if hosts := directory.read_environment().get("hosts"):  # only the store knows which ranks are free
        raise UserError(
            f"--join: got {folder}, whose job has the address {hosts['address']}; expected --join {hosts['address']}"
            " with a run directory of its own"
        )
    return running


def plan_to_join(folder: str, workers: int) -> tuple[Plan, JobMembership]:
    """Plan to add workers to the running job of a run directory.

    Relative paths in its configuration start at the folder in which the job was started.

    Raises:
        UserError: there is no such job, its method does not let workers join, or shared memory is too small.
    """
    if workers < 1:
        raise UserError(f"got --workers {workers}, expected 1 or more")
    running = find_running_job(folder)
    path = Path(folder).absolute()
    if running.folder.is_dir():
        os.chdir(running.folder)
    loaded = read(str(RunDirectory(path).resolved), [f"run.dir={json.dumps(str(path), ensure_ascii=False)}"])
    there = len(running.job.ranks_in_use()) + workers
    plan = make_plan(loaded, str(path), workers=workers, here=there, job=running.job)
    plan.supervision.check_joining()
    plan = dataclasses.replace(plan, resume=False)
    return plan, JobMembership(plan, running.job, workers)
