"""Reads a run's status from its rendezvous store, from this host's shared memory, or else from its files."""

import contextlib
import socket
import time

from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.launch.diagnosis.rank_state import DiagnosisFiles
from gosgd.launch.output import metric_format, number
from gosgd.launch.rendezvous.address import Address
from gosgd.launch.rendezvous.host_status import HostStatus, WorkerStatusTracker
from gosgd.launch.status.job_status import Host, JobState, JobStatus, clear_stale_batch_sizes, running_host
from gosgd.launch.status.recorded_workers import (
    RecordedWorker,
    add_logged_metrics,
    last_failure,
    logged_step_rate,
    recent_lines,
    recorded_workers,
)
from gosgd.trainers.run_files.lost_steps import describe_lost_steps
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.run_files.run_summary import task_metrics
from gosgd.utils.errors import UserError

_LONGEST_OBSERVATION_S = 0.5
"""Throughput over a longer window comes from the metrics files, so that the command need not wait for it."""


def status_of_directory(directory: RunDirectory, window_s: float) -> JobStatus:
    """Return the status of the most recent job launched in a run directory.

    Args:
        window_s: seconds over which a running job's steps per second are measured.

    Raises:
        UserError: this is not a run directory, or a newer gosgd version wrote it.
    """
    if not directory.resolved.is_file():
        if any((directory.path / name).is_file() for name in ("launch.yaml", "kubernetes.yaml")):
            detail = "`gosgd launch` has written its files, and no job has started in this directory."
            return JobStatus(job=str(directory.path), state="waiting", detail=detail)
        raise UserError(f"got {directory.path}, expected the directory of a run (with {directory.resolved.name})")
    status = _read_status(directory, window_s)
    add_logged_metrics(status, directory)
    return status


def _read_status(directory: RunDirectory, window_s: float) -> JobStatus:
    running_job = directory.running()
    address = directory.read_environment().get("hosts", {}).get("address")
    note = None
    if address is not None and (running_job is not None or directory.locked()):
        from gosgd.launch.rendezvous.tcp_store import StoreLostError  # these two import torch
        from gosgd.launch.status.of_address import status_of_address

        try:
            return status_of_address(Address.parse(address, "env.json"), window_s, _stored_secret(directory))
        except (StoreLostError, UserError) as error:
            note = f"The other hosts are unknown, because the address {address} cannot be read ({error})."
    if running_job is not None:
        with contextlib.suppress(FileNotFoundError):  # the job has just ended
            status = _status_from_shared_memory(directory, running_job.job, window_s)
            status.detail = note
            if directory.running() is not None:
                return status
    status = _status_from_files(directory)
    if note and status.state in ("starting", "running"):
        status.detail = f"{status.detail} {note}"
    return status


def _stored_secret(directory: RunDirectory) -> str | None:
    try:
        return directory.secret.read_text().strip()
    except OSError, ValueError:
        return None


def _status_from_shared_memory(directory: RunDirectory, job: ShmDirectory, window_s: float) -> JobStatus:
    members = JobMembers(job)
    view = JobView(members, job)
    tracker = WorkerStatusTracker(members, view)

    def read_status() -> HostStatus:
        return HostStatus(
            beat=0,
            time=time.monotonic(),
            edition=0,
            answers=[],
            job_steps=0,
            given_up=[],
            ending=view.is_ending(),
            workers=tracker.statuses(),
        )

    with contextlib.closing(members):
        before = read_status()
        observed_s = window_s if window_s <= _LONGEST_OBSERVATION_S else 0.05
        time.sleep(observed_s)
        lines = recent_lines(directory)
        after = read_status()
        logged_rates = {
            worker.rank: logged_step_rate(lines.get(worker.rank, []), worker, window_s)
            for worker in after.workers
            if window_s > observed_s and worker.state == "active" and worker.steps and not worker.finished
        }
        if None in logged_rates.values():  # a worker has not logged yet
            time.sleep(window_s - observed_s)
            after, logged_rates = read_status(), {}
        steps = _completed_steps(view)
        is_gossip = view.has_begun()

    local_host = running_host(socket.gethostname(), before, after)
    records = recorded_workers(directory)
    for worker, live in zip(local_host.workers, after.workers, strict=True):
        record = records.pop(worker.rank, None)
        if record and worker.rank in logged_rates:
            worker.steps_per_second = logged_rates[worker.rank]
            if worker.steps_per_second:
                worker.messages_per_second = record.worker.messages_per_second
        if worker.last_sign_s:  # the worker may have been idle before sampling began, so check its last log time too
            worker.last_sign_s = max(worker.last_sign_s, record.worker.last_sign_s or 0.0) if record else None
            if worker.steps_per_second and worker.last_sign_s and record:  # deduct the steps since that line
                busy_s = (live.step - record.worker.steps) / (record.worker.steps_per_second or worker.steps_per_second)
                worker.last_sign_s = max(0.0, worker.last_sign_s - busy_s)
        if not is_gossip:
            worker.messages_per_second = None
    status = _base_status(directory, "running")
    status.steps = steps
    status.hosts = [local_host]
    status.states = [state for entry in DiagnosisFiles(job).diagnoses().values() for state in entry.states]
    if records:  # the remaining workers run on other torchrun nodes that share the run directory
        status.hosts.append(Host(name=None, state="unknown", workers=[entry.worker for entry in records.values()]))
        status.steps = max(steps, _recorded_steps(directory, records))
    clear_stale_batch_sizes(status)
    if after.ending:
        status.state = "ending"
    elif not any(worker.steps for worker in local_host.workers):
        status.state = "starting"
    return status


def _completed_steps(view: JobView) -> int:
    """Return the steps summed over all workers, including steps taken before a resume."""
    if view.has_begun():
        return view.position()
    # Only gossip jobs keep a job-wide step counter, so add up the workers' own counters for other methods.
    return sum(view.status(worker_id).step for worker_id in view.members())


def _base_status(directory: RunDirectory, state: JobState) -> JobStatus:
    """Return a status with only the initial worker count and the total step count filled in."""
    environment = directory.read_environment()
    total_steps = environment.get("workers", 0) * environment.get("steps", 0) or None
    return JobStatus(job=str(directory.path), state=state, total_steps=total_steps, founders=environment.get("workers"))


def _recorded_steps(directory: RunDirectory, records: dict[int, RecordedWorker]) -> int:
    global_step = max((entry.job_step for entry in records.values()), default=0)
    return global_step * int(directory.read_environment().get("workers", 0))


def _status_from_files(directory: RunDirectory) -> JobStatus:
    """Build the status from log files, for a job that has ended or that runs under torchrun or on other hosts."""
    records = recorded_workers(directory)
    workers = [entry.worker for entry in records.values()]
    status = _base_status(directory, "failed")
    status.steps = _recorded_steps(directory, records)
    if directory.locked():
        status.state = "running" if workers else "starting"
        status.detail = "The values come from the workers' last logged metrics."
        status.hosts = [Host(name=None, state="unknown", workers=workers)] if workers else []
        clear_stale_batch_sizes(status)
        return status
    for worker in workers:
        worker.state = "ended"
        worker.steps_per_second = None
        worker.messages_per_second = None
        worker.mass = None  # an exited worker no longer holds any push-sum weight
    status.hosts = [Host(name=None, state="ended", workers=workers)] if workers else []
    _set_outcome(status, directory)
    return status


def _causes_of_failure(directory: RunDirectory) -> list[str]:
    error = directory.read_environment().get("error")
    return [*([error] if error else []), *describe_lost_steps(directory)]


def _set_outcome(status: JobStatus, directory: RunDirectory) -> None:
    summary = directory.summary_of_last_job()
    status.steps = summary.get("steps_total", status.steps)
    status.simulated_seconds = summary.get("simulated_seconds")
    if summary.get("diverged"):
        status.detail = "The training has diverged: the loss of the final model is not finite."
    elif summary.get("interrupted", bool(not summary)) and (causes := _causes_of_failure(directory)):
        status.detail = f"The job has failed: {'; '.join(causes)}."
    elif summary.get("interrupted"):
        status.state = "stopped"
        status.detail = "A signal has stopped the job before its end. Continue it with --resume auto."
    elif summary:
        status.state = "finished"
        metrics = [
            f"{name.replace('_', ' ')} {number(value, metric_format(name))}"
            for name, value in task_metrics(summary).items()
            if isinstance(value, int | float)
        ]
        seconds, unit = (
            (status.simulated_seconds, "simulated s") if status.simulated_seconds else (summary["seconds"], "s")
        )
        status.detail = ", ".join([f"It took {seconds:.1f} {unit}", *metrics]) + f"; see {directory.summary}."
    elif address := directory.read_environment().get("hosts", {}).get("address"):
        status.state = "stopped"
        status.detail = f"This host has left without the final model. For the other hosts: gosgd status {address}"
    elif failure := last_failure(directory):
        status.detail = f"The job has no final model. Its last failure: {failure}; see {directory.logs}."
    else:
        status.state = "stopped"
        status.detail = "The job was stopped or killed, and has no final model. Continue it with --resume auto."
