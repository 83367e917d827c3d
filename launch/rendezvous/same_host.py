"""Single-host launches: starts a new job, or adds workers to a running job (`--join RUN_DIR`)."""

from __future__ import annotations

import os
from pathlib import Path

from gosgd.launch.jobs.job_definition import JobDefinition, JobPlan
from gosgd.launch.supervisor.job_membership import JobMembership
from gosgd.trainers.run_files.run_directory import RunDirectory, RunningJobPaths
from gosgd.utils.errors import UserError


def plan_on_this_host(program: JobDefinition, running_in: str | None) -> tuple[JobPlan, JobMembership]:
    """Plan a new job, or additional workers for the job whose run directory is `running_in`.

    Additional workers start in the job's original working directory, so that relative paths stay valid.

    Raises:
        UserError: the job cannot start, or there is no job to join.
    """
    if running_in is None:
        plan = program.plan_new()
        return plan, JobMembership(plan)
    running = _find_running_job(running_in)
    directory = RunDirectory(Path(running_in).absolute())
    if running.folder.is_dir():
        os.chdir(running.folder)
    workers = program.workers or 1
    plan = program.plan_added_workers(directory, running.job, workers)
    plan.check_joinable("--join")
    return plan, JobMembership(plan, running.job, workers)


def _find_running_job(folder: str) -> RunningJobPaths:
    """Return the local job that is running in this run directory, or raise a `UserError`."""
    directory = RunDirectory(Path(folder).absolute())
    if not directory.resolved.is_file():
        raise UserError(f"--join: got {folder}, expected the run directory of a job that is running")
    directory.check_version()
    running = directory.running()
    if running is None and directory.locked():
        raise UserError(
            f"--join: the job in {folder} was started by torchrun; only jobs started directly by gosgd train can be"
            " joined"
        )
    if running is None:
        ended = "has ended" if directory.summary.is_file() else "is not running on this host"
        raise UserError(
            f"--join: got {folder}, whose job {ended}; start it again with gosgd train CONFIG --resume {folder}"
        )
    if hosts := directory.read_environment().get("hosts"):  # only the store knows which ranks are free
        raise UserError(
            f"--join: the job in {folder} accepts workers at the address {hosts['address']}; use --join"
            f" {hosts['address']} with a new run directory"
        )
    return running
