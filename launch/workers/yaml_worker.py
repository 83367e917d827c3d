"""Runs the training loop in one `gosgd train` worker process, started by either gosgd's launcher or torchrun."""

import dataclasses
import logging
import os
import time
import traceback
from collections.abc import Sequence
from pathlib import Path

from gosgd.configs import load
from gosgd.configs.user_code_location import format_user_error, is_user_error, raised_in_user_code
from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.queue.first_weights import JobOverError
from gosgd.gossip.runtime.health.recovery import DivergedError
from gosgd.gossip.runtime.job import Job
from gosgd.launch.diagnosis.reporter import Reporter
from gosgd.launch.errors import (
    CHECKPOINT_FAILED,
    DONE,
    FAILED,
    FAILED_AFTER_TRAINING,
    INVALID_INPUT,
    convert_path_errors,
    print_message,
    report_error,
)
from gosgd.launch.process_setup import exit_on_signals, log_to_stderr
from gosgd.launch.supervisor.job_spec import Command, JobSpec
from gosgd.launch.supervisor.progress import ProgressBar, format_summary
from gosgd.launch.workers.group_processes import ChildFailedCheckError, failed_check_exit_code, group_processes
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.runner import AfterTrainingError, Runner
from gosgd.utils.checks import FailedCheckError
from gosgd.utils.errors import UserError
from gosgd.utils.guarded_folders import FolderLostError
from gosgd.utils.kill_timeouts import describe_early_kills
from gosgd.utils.loader_signals import protect_loader_workers
from gosgd.utils.safeguard import describe_error
from gosgd.utils.stored_selection import selection_of_run
from gosgd.utils.usable_processors import use_batch_scheduling

_workers: list[Runner] = []
"""They live until the process exits. DDP would free gloo's threads while it holds the GIL, for which they may wait."""


def train_worker(config: str, overrides: Sequence[str], resume: bool) -> int:
    """Train in a worker started by gosgd's launcher, and return its exit code. Only unexpected errors are raised.

    Args:
        config: path of the complete config that the launcher saved in the run directory.
    """
    log_to_stderr()
    try:
        with convert_path_errors():
            job = Job.from_environment()
    except UserError as error:
        return report_error(error)
    run = load(config, overrides, RunConfig).config
    return _train(run, RunDirectory(Path(config).parent), job, resume, overrides)[0]


def train_under_torchrun(run: RunConfig, directory: RunDirectory, job: Job, resume: bool, plan: JobSpec | None) -> int:
    """Train in a torchrun process and return the exit code. Only rank 0 gets a `plan`, to show progress and results."""
    if plan is None:
        return _train(run, directory, job, resume)[0]
    for warning in describe_early_kills(run.run.grace_s, "run.grace_s"):
        print_message(warning)
    job_view = JobView.open(job.directory)
    job = dataclasses.replace(job, server=("-m", "gosgd.launch.workers.server_main", str(directory.path)))
    local_workers = plan.method_traits.members_on_first_host(len(job.local_ranks), plan.workers)
    with ProgressBar(plan, job.directory, local_workers).start_refresh_thread():
        exit_code, completed = _train(run, directory, job, resume)
        if exit_code != DONE or not completed:
            return exit_code
        exit_on_signals()
        # The last rank to finish writes the results, so wait for all ranks, including those that are still starting.
        # Starting ranks are visible only in single-host jobs, through the shared-memory directory.
        while job.hosts is None and job.directory.path.exists() and job_view.awaited_founders():
            time.sleep(0.05)
        while not all(job_view.dead(worker_id) for worker_id in job_view.members() if worker_id.rank != job.rank):
            time.sleep(0.05)
    summary = directory.read_summary()  # written by the last worker to finish
    if summary is None and job.hosts is None:
        print_message(
            f"all workers have exited, but none of them wrote {plan.directory.summary}; you can continue with --resume"
            " auto"
        )
        return FAILED
    if summary is not None and not summary["interrupted"]:
        plan.complete_results()
        print(format_summary(directory.read_summary() or summary, plan.directory.path))
    return DONE


def start_reporter(job: Job) -> Reporter | None:
    """Start the thread that reports this process's stack for hang detection, if gosgd's launcher is monitoring it."""
    if not job.supervised:
        return None
    reporter = Reporter(job)
    reporter.start()
    return reporter


def create_worker(run: RunConfig, directory: RunDirectory, job: Job, resume: bool) -> Runner:
    def abort(error: UserError) -> None:
        _record_error(directory, job, error)
        _reject(job, str(error))
        os._exit(INVALID_INPUT)  # the main thread is blocked in a collective

    job.checks.allow(run.run.allow)
    _workers.append(Runner(run, directory, job, resume, abort))
    return _workers[-1]


def report_failed_check(directory: RunDirectory, job: Job, error: FailedCheckError) -> None:
    _record_error(directory, job, error)
    _print_once(job, str(error))


def _reject(job: Job, message: str) -> None:
    _print_once(job, message)
    job.abort()


def _print_once(job: Job, message: str) -> None:
    if job.supervised or job.directory.claim("said"):
        print_message(message)


def _record_error(directory: RunDirectory, job: Job, error: Exception) -> None:
    """Without a supervisor, tell `gosgd status` why the job has failed. The first error causes the others."""
    if not job.supervised and "error" not in directory.read_environment():
        directory.update_env_file(error=f"worker {job.rank} raised {describe_error(error)}")


def _train(
    run: RunConfig, directory: RunDirectory, job: Job, resume: bool, overrides: Sequence[str] = ()
) -> tuple[int, bool]:
    """Run the training loop, and return (exit code, whether training ran to completion)."""
    worker: Runner | None = None
    reporter: Reporter | None = None
    completed = True
    child_command = Command(
        "gosgd.launch.workers.yaml_group_main", [str(directory.resolved), str(int(resume)), *overrides]
    )
    directory.guard()
    if is_simulated := run.simulate is not None:
        use_batch_scheduling()
    try:
        with (
            group_processes(run.train.processes, job, child_command, is_simulated) as job,
            protect_loader_workers(),
            selection_of_run(directory.first_version()),
        ):
            reporter = start_reporter(job)
            worker = create_worker(run, directory, job, resume)
            completed = worker.work()
        directory.check_still_ours(now=True)
        job.checks.raise_deferred()
    except FolderLostError as error:
        _reject(job, str(error))
        return INVALID_INPUT, False
    except FailedCheckError as error:
        report_failed_check(directory, job, error)
        job.abort()
        return failed_check_exit_code(job), False
    except ChildFailedCheckError:
        job.abort()
        return failed_check_exit_code(job), False
    except JobOverError as error:
        logging.getLogger("gosgd").info("%s", error)
    except DivergedError as error:
        _record_error(directory, job, error)
        print_message(str(error))
        return FAILED, False
    except AfterTrainingError as error:
        traceback.print_exception(error.__cause__)
        return FAILED_AFTER_TRAINING if job.supervised else FAILED, True
    except Exception as error:
        _record_error(directory, job, error)
        if worker is None:
            mistake = format_user_error(error) if is_user_error(error) else None
        else:
            mistake = worker.describe_mistake(error)
            if reporter is not None and raised_in_user_code(error):
                reporter.record_exception(error, worker.steps)
        if mistake is None:
            raise
        if job.supervised:
            traceback.print_exc()
        _reject(job, mistake)
        return INVALID_INPUT, False
    # torchrun would restart a job that has completed.
    checkpoint_failed = (job.supervised or not completed) and worker is not None and worker.final_checkpoint_failed
    return CHECKPOINT_FAILED if checkpoint_failed else DONE, completed
