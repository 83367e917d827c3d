"""The status of a job that has an address, from the records that its hosts keep there."""

from __future__ import annotations

import time

from gosgd.launch.rendezvous.address import Address
from gosgd.launch.rendezvous.host_status import HostStatus
from gosgd.launch.rendezvous.job_address import JobAddress
from gosgd.launch.rendezvous.tcp_store import StoreClient
from gosgd.launch.tools.status.job_status import Host, JobStatus, WorkerRow, clear_outdated_parts, running_host

_SILENT_S = 5.0
"""Time without a new record after which a host counts as silent. A host writes one every 0.5 to 2 seconds."""
_POLL_S = 0.2


def status_of_address(address: Address, over_s: float, secret: str | None = None) -> JobStatus:
    """Read the records of a job twice, and compare them.

    Args:
        over_s: time between the two readings.
        secret: of the job, if it is not the user's.

    Raises:
        UserError: there is no job, or it has another secret or another version.
        StoreLostError: the store does not answer.
    """
    place = JobAddress(StoreClient(address), secret)
    job, host_table, before = place.read_hosts()
    after = before
    start = time.monotonic()
    pause = over_s
    while host_table.hosts and not host_table.finished:
        time.sleep(pause)
        job, host_table, after = place.read_hosts()
        if all(_is_new(before.get(host), after.get(host)) for host in host_table.hosts):
            break
        if time.monotonic() - start > _SILENT_S:
            break
        pause = _POLL_S

    length = job.steps or max((record.length for record in after.values()), default=0)
    status = JobStatus(
        job=str(address), state="running", total_steps=job.workers * length or None, founders=job.workers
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
    for host in sorted(host_table.hosts, key=host_table.ranks_of):
        name = host_table.hosts[host]
        if _is_new(before.get(host), after.get(host)):
            status.hosts.append(running_host(name, before.get(host), after[host]))
            status.states += after[host].diagnosis.states
        else:
            status.hosts.append(_silent_host(name, after.get(host)))
    clear_outdated_parts(status)
    status.steps = max((record.job_steps for record in after.values()), default=None)
    if all(host.state == "silent" for host in status.hosts):
        status.state = "silent"
        status.detail = "No host reports to this address: they have crashed, or cannot reach it."
    elif any(record.ending for record in after.values()):
        status.state = "ending"
    elif not status.steps:
        status.state = "starting"
    return status


def _is_new(before: HostStatus | None, after: HostStatus | None) -> bool:
    return after is not None and (before is None or after.beat > before.beat)


def _silent_host(name: str, record: HostStatus | None) -> Host:
    """Describe a host by its last record. Its age is as exact as the clocks of the two hosts agree."""
    if record is None:
        return Host(name=name, state="silent")
    age_s = max(_SILENT_S, time.time() - record.time)
    workers = [
        WorkerRow(
            rank=one.rank,
            state="unknown",
            steps=one.steps if one.part is None else one.step,
            mass=one.mass or None,
            last_sign_s=age_s + one.quiet_s,
            part=one.part,
        )
        for one in record.workers
    ]
    return Host(name=name, state="silent", last_sign_s=age_s, workers=workers)
