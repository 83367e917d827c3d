"""The startup handshake that runs in every process launched by torchrun or srun.

Rank 0 validates the job and publishes its config in the store. The lowest rank on each other host compares that config
with its own and accepts or rejects the job, then passes the result to its local ranks through a file. Finally, either
every process trains, or local rank 0 spawns and monitors the workers while the other processes wait.
"""

import contextlib
import dataclasses
import hashlib
import os
import sys
import time
from functools import partial
from pathlib import Path

from pydantic import BaseModel

from gosgd.configs import dump
from gosgd.gossip.communication.network import check_private
from gosgd.gossip.communication.store.rendezvous import RENDEZVOUS_TIMEOUT_S, Hosts
from gosgd.gossip.runtime.job import Job
from gosgd.launch.argument_parser import NOT_RESUMED
from gosgd.launch.errors import FAILED, INVALID_INPUT, convert_path_errors, print_message, report_error
from gosgd.launch.jobs.job_definition import JobDefinition, JobPlan
from gosgd.launch.jobs.join_handshake import TorchrunJobInfo, check_versions, local_versions
from gosgd.launch.process_setup import is_child_of_torchrun, log_to_stderr
from gosgd.launch.rendezvous.heartbeat import heartbeat, wait_for_record
from gosgd.launch.rendezvous.torchrun_node import is_local_rank_zero, supervise_node, wait_for_supervisor
from gosgd.launch.supervisor.fork_server import ForkServer
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.atomic_files import write_atomically
from gosgd.utils.checks import Checks
from gosgd.utils.errors import UserError
from gosgd.utils.launcher_variables import SEPARATE_JOBS_HINT, srun_tasks

_JOB_INFO_KEY = "proposal"  # store key for rank 0's job config, or for its error message if validation failed
_REJECTION_KEY = "objection"  # store key for the first error from any host; holds "" if all hosts accept the job
_RESULT_FILE = "verdict.json"
_EXIT_BARRIER_TIMEOUT_S = 10.0
_POLL_INTERVAL_S = 0.01


class _HandshakeResult(BaseModel):
    """The outcome of startup validation, shared with all local ranks: the run directory to use, or an error."""

    directory: str = ""
    resume: bool = False
    refusal: str = ""  # the error message if the job was rejected


def run_torchrun_process(program: JobDefinition, may_supervise: bool = True) -> int:
    """Entry point of each process that torchrun starts: validate the job, run it, and return the exit code."""
    may_supervise = may_supervise and is_child_of_torchrun() and is_local_rank_zero()
    # Create the fork server before the store starts any threads and before user modules are imported.
    with ForkServer() if may_supervise else contextlib.nullcontext() as fork_server:
        log_to_stderr()
        program = _resume_if_restarted(program)
        try:
            with convert_path_errors():
                job = Job.from_environment()
        except (UserError, TimeoutError) as error:
            print_message(str(error))
            return INVALID_INPUT
        try:
            return _run_in_job(program, job, fork_server)
        except BaseException:
            job.abort()
            raise
        finally:
            job.directory.release()


def _run_in_job(definition: JobDefinition, job: Job, fork_server: ForkServer | None) -> int:
    plan, handshake = _run_handshake(definition, job)
    if handshake is None:
        return FAILED  # rank 0 has printed the reason
    if handshake.refusal:
        # The host's lowest rank has printed the error. If the host runs several torchruns, print it in the others too.
        if fork_server is not None and job.rank != min(job.local_ranks):
            print_message(handshake.refusal)
        _exit_barrier(job)
        return INVALID_INPUT
    directory = RunDirectory(handshake.directory)
    _write_restart_marker(directory)  # save the path to resume from on every node, as any may become rank 0
    exit_code = definition.train_unsupervised(directory, handshake.resume, job, plan, fork_server)
    if exit_code is not None:
        return exit_code
    if fork_server is None:
        return wait_for_supervisor(job)
    try:
        with convert_path_errors():
            plan = plan or definition.plan_from_directory(directory, handshake.resume, job)
    except UserError as error:
        return report_error(error)
    return supervise_node(plan, job, partial(definition.supervise, plan, fork_server))


def _run_handshake(definition: JobDefinition, job: Job) -> tuple[JobPlan | None, _HandshakeResult | None]:
    """Agree with all hosts on whether the job can start.

    Returns:
        The launch plan (None except on rank 0) and the outcome (None if this host's lowest rank crashed).
    """
    result_path = job.directory.path / _RESULT_FILE
    has_one_command = _local_tasks_have_one_command(job)
    if job.rank != min(job.local_ranks):
        while not result_path.exists():
            if not job.directory.path.exists():
                return None, None
            time.sleep(_POLL_INTERVAL_S)
        return None, _HandshakeResult.model_validate_json(result_path.read_text("utf-8"))
    plan = None
    try:
        if not has_one_command:
            raise UserError(
                "got different arguments in the tasks of srun, expected the same ones, because the tasks form one job;"
                f" {SEPARATE_JOBS_HINT}"
            )
        with heartbeat(job.hosts, job.rank):
            if job.hosts is not None and job.rank != 0:
                directory, resume = _accept_or_reject_job(definition, job.hosts, job.rank)
            else:
                plan = _plan_as_rank_0(definition, job)
                directory, resume = plan.directory, plan.resume
        handshake = _HandshakeResult(directory=str(directory.path.absolute()), resume=resume)
    except (UserError, TimeoutError) as error:
        handshake = _HandshakeResult(refusal=str(error))
        print_message(handshake.refusal)  # print first: torchrun kills this process once another rank exits
    write_atomically(result_path, lambda temp_path: temp_path.write_text(handshake.model_dump_json(), "utf-8"))
    return plan, handshake


def _local_tasks_have_one_command(job: Job) -> bool:
    """Under srun, compare this host's command lines. Only the first task's is read, so `seed=$SLURM_PROCID` is lost."""
    if srun_tasks() == 1:
        return True
    store = job.store("commands")
    store.set(str(job.rank), hashlib.sha256(ascii(sys.argv[1:]).encode()).hexdigest())
    return job.rank != min(job.local_ranks) or len({store.get(str(rank)) for rank in job.local_ranks}) == 1


def _plan_as_rank_0(definition: JobDefinition, job: Job) -> JobPlan:
    """Validate and prepare the job, then wait for the other hosts. Raise `UserError` if any host rejects the job."""
    hosts = job.hosts
    if hosts is not None and hosts.has(_REJECTION_KEY) and not hosts.get(_REJECTION_KEY, RENDEZVOUS_TIMEOUT_S):
        # All hosts accepted this job earlier, so this host is restarting mid-run and can reuse the saved config.
        directory = RunDirectory(hosts.get(_JOB_INFO_KEY, RENDEZVOUS_TIMEOUT_S)["directory"])
        with convert_path_errors():
            plan = definition.plan_from_directory(directory, True, job)
            plan.directory.lock_for_this_job()
        return plan
    try:
        with convert_path_errors():
            plan = definition.plan_new(job)
            if hosts is not None:
                plan.method_traits.check_network()
                check_private(hosts.public_addresses, Checks(plan.loaded.config.run.allow))
            plan.prepare_directory()
    except BaseException as error:  # publish any error, even from user code, or the other hosts wait for minutes
        if hosts is not None:
            hosts.put(_JOB_INFO_KEY, str(error) if isinstance(error, UserError) else "the job has not started")
        raise
    _write_restart_marker(plan.directory)
    if hosts is not None and (rejection := _publish_job_info(plan, hosts)):
        plan.directory.discard()
        raise UserError(rejection)
    return plan


def _publish_job_info(plan: JobPlan, hosts: Hosts) -> str:
    """Publish the job to the other hosts. Return the first error they report, or "" if all accept it."""
    job_info = TorchrunJobInfo(
        config=dump(plan.loaded.config),
        versions=local_versions(),
        directory=str(plan.directory.path.absolute()),
        identity=plan.directory.identity,
        resume=plan.resume,
        files=plan.local_files(),
        encoding=plan.encoding,
    )
    hosts.put(_JOB_INFO_KEY, job_info.model_dump())
    host_errors: list[str] = []
    for leader_rank in hosts.lowest_ranks()[1:]:
        try:
            host_errors.append(wait_for_record(hosts, f"answer/{leader_rank}", leader_rank))
        except TimeoutError as error:
            host_errors.append(str(error))
    rejection = next(filter(None, host_errors), "")
    hosts.put(_REJECTION_KEY, rejection)
    return rejection


def _accept_or_reject_job(definition: JobDefinition, hosts: Hosts, rank: int) -> tuple[RunDirectory, bool]:
    """Check rank 0's config against this host's and reply. Return the local run directory and whether to resume.

    Raises:
        UserError: any host rejects the job.
        TimeoutError: rank 0 stopped sending heartbeats.
    """
    raw_job_info = wait_for_record(hosts, _JOB_INFO_KEY, writer=0)
    if isinstance(raw_job_info, str):
        raise UserError(f"on the node of rank 0: {raw_job_info}")
    try:
        # Check package versions before parsing, because another gosgd version may send different fields.
        check_versions(raw_job_info["versions"], "on worker 0's host")
        job_info = TorchrunJobInfo.model_validate(raw_job_info)
        directory = definition.prepare_other_host(job_info)
    except (UserError, OSError) as error:
        hosts.put(f"answer/{rank}", str(error))
        raise UserError(str(error)) from None
    hosts.put(f"answer/{rank}", "")
    if rejection := wait_for_record(hosts, _REJECTION_KEY, writer=0):
        directory.discard()
        raise UserError(f"on another node: {rejection}")
    return directory, job_info.resume


def _exit_barrier(job: Job) -> None:
    """After a config error, wait until the other local ranks are exiting too, so that torchrun does not kill them."""
    lowest_rank, *other_ranks = sorted(job.local_ranks)
    if job.rank != lowest_rank:
        (job.directory.path / f"refused-{job.rank}").touch(mode=0o600)
        return
    deadline = time.monotonic() + _EXIT_BARRIER_TIMEOUT_S
    for rank in other_ranks:
        while not (job.directory.path / f"refused-{rank}").exists() and time.monotonic() < deadline:
            time.sleep(_POLL_INTERVAL_S)


def _restart_marker_path() -> Path | None:
    """Return the file that remembers the run directory across torchrun restarts, or None except on local rank 0."""
    error_file = os.environ.get("TORCHELASTIC_ERROR_FILE")
    return Path(error_file).parents[2] / "gosgd-run-directory" if error_file and is_local_rank_zero() else None


def _write_restart_marker(directory: RunDirectory) -> None:
    if (marker_path := _restart_marker_path()) is not None:
        marker_path.write_text(str(directory.path.absolute()))


def _resume_if_restarted(definition: JobDefinition) -> JobDefinition:
    """After a torchrun restart, set the job to resume the run that the previous attempt started, if any.

    If that attempt failed validation, e.g. because the directory held an unrelated run, nothing is resumed.
    """
    marker_path = _restart_marker_path()
    if marker_path is None:
        restarted = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"
        return (
            dataclasses.replace(definition, resume="auto")
            if restarted and definition.resume == NOT_RESUMED
            else definition
        )
    previous_dir = marker_path.read_text() if marker_path.exists() else ""
    if previous_dir and RunDirectory(previous_dir).resolved.is_file():
        return dataclasses.replace(definition, resume=previous_dir)
    return definition
