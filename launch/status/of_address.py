"""Reads the status of a multi-host job from the heartbeats that its hosts write to the rendezvous store."""

import time

from gosgd.launch.rendezvous.address import Address
from gosgd.launch.rendezvous.host_status import HostStatus
from gosgd.launch.rendezvous.job_address import JobRendezvous
from gosgd.launch.rendezvous.tcp_store import StoreClient
from gosgd.launch.status.job_status import Host, JobStatus, WorkerRow, clear_stale_batch_sizes, running_host

_HEARTBEAT_TIMEOUT_S = 5.0
"""A host is reported as silent after this many seconds without a heartbeat, which it sends every 0.5 to 2 s."""
_POLL_INTERVAL_S = 0.2


def status_of_address(address: Address, window_s: float, secret: str | None = None) -> JobStatus:
    """Read the hosts' heartbeats twice, and derive liveness and throughput from the difference.

    Args:
        window_s: time between the two readings.
        secret: shared key that decrypts the job's entries in the rendezvous store; defaults to the user's key.

    Raises:
        UserError: no job exists at the address, or its secret or gosgd version does not match.
        StoreLostError: the store does not answer.
    """
    job_address = JobRendezvous(StoreClient(address), secret)
    job, host_table, old_beats = job_address.read_hosts()
    new_beats = old_beats
    start_time = time.monotonic()
    sleep_s = window_s
    while host_table.hosts and not host_table.finished:
        time.sleep(sleep_s)
        job, host_table, new_beats = job_address.read_hosts()
        if all(_has_new_heartbeat(old_beats.get(host), new_beats.get(host)) for host in host_table.hosts):
            break
        if time.monotonic() - start_time > _HEARTBEAT_TIMEOUT_S:
            break
        sleep_s = _POLL_INTERVAL_S

    steps_per_worker = job.steps or max((record.length for record in new_beats.values()), default=0)
    status = JobStatus(
        job=str(address), state="running", total_steps=job.workers * steps_per_worker or None, founders=job.workers
    )
    if host_table.finished:
        status.state = "finished"
        status.steps = status.total_steps
        status.detail = "Every host that was there at the end has the final model in its run directory."
        return status
    if not host_table.hosts:
        status.state = "stopped"
        status.detail = "All hosts have left before the end. Continue from one of them with --resume auto."
        return status
    for host in sorted(host_table.hosts, key=host_table.host_ranks):
        name = host_table.hosts[host]
        if _has_new_heartbeat(old_beats.get(host), new_beats.get(host)):
            status.hosts.append(running_host(name, old_beats.get(host), new_beats[host]))
            status.states += new_beats[host].diagnosis.states
        else:
            status.hosts.append(_silent_host(name, new_beats.get(host)))
    clear_stale_batch_sizes(status)
    status.steps = max((record.job_steps for record in new_beats.values()), default=None)
    if all(host.state == "silent" for host in status.hosts):
        status.state = "silent"
        status.detail = "No host reports to this address: they have crashed, or cannot reach it."
    elif any(record.ending for record in new_beats.values()):
        status.state = "ending"
    elif not status.steps:
        status.state = "starting"
    return status


def _has_new_heartbeat(before: HostStatus | None, after: HostStatus | None) -> bool:
    return after is not None and (before is None or after.beat > before.beat)


def _silent_host(name: str, heartbeat: HostStatus | None) -> Host:
    """Build an unresponsive host's status from its last heartbeat, whose age is inexact if the hosts' clocks differ."""
    if heartbeat is None:
        return Host(name=name, state="silent")
    age_s = max(_HEARTBEAT_TIMEOUT_S, time.time() - heartbeat.time)
    workers = [
        WorkerRow(
            rank=worker.rank,
            state="unknown",
            steps=worker.steps if worker.part is None else worker.step,
            mass=worker.mass or None,
            last_sign_s=age_s + worker.quiet_s,
            part=worker.part,
        )
        for worker in heartbeat.workers
    ]
    return Host(name=name, state="silent", last_sign_s=age_s, workers=workers)
