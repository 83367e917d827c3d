"""Single-host launches: starts a new job, or adds workers to a running job (`--join RUN_DIR`)."""

import os
from pathlib import Path

from gosgd.launch.jobs.job_definition import JobDefinition, JobPlan
from gosgd.launch.supervisor.job_membership import JobMembership
from gosgd.trainers.run_files.run_directory import RunDirectory, RunningJobPaths
from gosgd.utils.errors import UserError


def plan_on_this_host(program: JobDefinition, join_run_dir: str | None) -> tuple[JobPlan, JobMembership]:
    """Plan a new job, or additional workers for the job whose run directory is `join_run_dir`.

    Additional workers start in the job's original working directory, so that relative paths stay valid.

    Raises:
        UserError: the job cannot start, or there is no job to join.
    """
    if join_run_dir is None:
        plan = program.plan_new()
        return plan, JobMembership(plan)
    running_job = _find_running_job(join_run_dir)
    directory = RunDirectory(Path(join_run_dir).absolute())
    if running_job.folder.is_dir():
        os.chdir(running_job.folder)
    workers = program.workers or 1
    plan = program.plan_added_workers(directory, running_job.job, workers)
    plan.check_joinable("--join")
    return plan, JobMembership(plan, running_job.job, workers)


def _find_running_job(run_dir: str) -> RunningJobPaths:
    """Return the local job that is running in this run directory, or raise a `UserError`."""
    directory = RunDirectory(Path(run_dir).absolute())
    if not directory.resolved.is_file():
        raise UserError(f"--join: got {run_dir}, expected the run directory of a job that is running")
    directory.check_version()
    running_job = directory.running()
    if running_job is None and directory.locked():
        raise UserError(
            f"--join: the job in {run_dir} was started by torchrun; only jobs started directly by gosgd train can be"
            " joined"
        )
    if running_job is None:
        job_state = "has ended" if directory.summary.is_file() else "is not running on this host"
        raise UserError(
            f"--join: got {run_dir}, whose job {job_state}; start it again with gosgd train CONFIG --resume {run_dir}"
        )
    if membership := directory.read_environment().get("hosts"):  # multi-host jobs must be joined by address instead
        raise UserError(
            f"--join: the job in {run_dir} accepts workers at the address {membership['address']}; use --join"
            f" {membership['address']} with a new run directory"
        )
    return running_job
