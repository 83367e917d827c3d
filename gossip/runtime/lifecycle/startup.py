"""Startup of a job's initial workers: broadcast the initial weights, then wait until all workers are ready.

This one-time barrier keeps the first process from training alone for several seconds.
"""

import contextlib
import logging
import time
from collections.abc import Callable

from torch import Tensor

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.member import State, WorkerId
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.communication.transports.join_policy import JoinPolicy
from gosgd.gossip.communication.transports.slot_storage import map_tensor
from gosgd.gossip.communication.transports.transfer_progress import TransferTimeout, show_progress
from gosgd.gossip.runtime.job import Job
from gosgd.utils.atomic_files import rename_if_absent
from gosgd.utils.usable_processors import usable_processors

_log = logging.getLogger("gosgd")
_POLL_S_PER_WORKER = 3e-4
_MIN_POLL_S, _MAX_POLL_S = 0.001, 4.0
_REPORT_POLL_S = 0.2
_RELAY_S = 3.0
"""Time for a host's launcher to forward a record to the other hosts, which it no longer does after a failed check."""


def polling_period(job: Job) -> float:
    """Return the seconds between startup polls. More workers per CPU poll less often, to leave CPU time for startup."""
    workers_per_cpu = max(1.0, len(job.local_ranks) / usable_processors())
    return min(max(_POLL_S_PER_WORKER * job.workers * workers_per_cpu, _MIN_POLL_S), _MAX_POLL_S)


def broadcast_initial_weights(
    transport: Transport,
    joining: JoinPolicy,
    vector: Tensor,
    keep: bool,
    deadline: float | TransferTimeout,
    interrupted: Callable[[], bool],
    poll_s: float = _MIN_POLL_S,
) -> None:
    """Copy the weights of the lowest live rank into `vector` on all initial workers.

    Args:
        keep: whether to keep the local weights instead, as when resuming a run.
        deadline: timeout or `time.monotonic()` value after which workers that have not started are ignored.
        interrupted: ends the wait when it returns True.

    Raises:
        UserError: the workers' models differ.
    """
    spec = transport.spec
    initial = transport.directory.tensors / "initial"
    temp_path = transport.directory.file(transport.me, "initial")

    def place() -> Tensor:
        temp_path.unlink(missing_ok=True)  # an abandoned download may still write to the old file
        return map_tensor(temp_path, spec.dimension, spec.dtype, create=True)

    with show_progress("the initial weights", vector.nbytes, enabled=not transport.reaches_all):
        while not initial.exists() and not interrupted():
            lowest = _is_lowest_live_rank(transport, wait=not _has_passed(deadline))
            if keep and not lowest:
                return
            # If a lower rank has failed, a higher one may already have its weights.
            remote_digest = None if keep else joining.remote_initial_weights()
            if lowest and remote_digest is None:
                place().copy_(vector)
                rename_if_absent(temp_path, initial)
            elif remote_digest is not None and joining.obtain_initial_weights(remote_digest, vector, place):
                rename_if_absent(temp_path, initial)
            else:
                time.sleep(poll_s)
    temp_path.unlink(missing_ok=True)
    if initial.exists():
        check_models(transport)
        initial_weights = map_tensor(initial, spec.dimension, spec.dtype)
        joining.offer_initial_weights(initial_weights)
        if not keep:
            vector.copy_(initial_weights)


def _has_passed(deadline: float | TransferTimeout) -> bool:
    return deadline.has_expired() if isinstance(deadline, TransferTimeout) else time.monotonic() > deadline


def _is_alive(transport: Transport, worker_id: WorkerId) -> bool:
    """Return whether a worker is worth waiting for. If its whole host fails, nobody reports it as dead."""
    return not transport.dead(worker_id) and not transport.long_unreachable(worker_id)


def _is_lowest_live_rank(transport: Transport, wait: bool) -> bool:
    """Return whether no lower rank's original process is alive. With `wait`, ranks yet to start count as alive."""
    view = JobView(transport, transport.directory)
    awaited = view.awaited_founders() if wait else []
    for rank in range(transport.me.rank):
        worker_id = WorkerId(rank, 0)
        if rank in awaited or (view.newest(rank) == worker_id and _is_alive(transport, worker_id)):
            return False
    return True


def wait_for_initial_workers(
    transport: Transport,
    joining: JoinPolicy,
    deadline: float | TransferTimeout,
    interrupted: Callable[[], bool],
    poll_s: float = _MIN_POLL_S,
    ready: bool = True,
) -> None:
    """Wait until every worker launched with the job has either registered with its peers or failed.

    Args:
        deadline: timeout or `time.monotonic()` value at which to stop waiting.
        ready: whether to also wait until all have loaded the initial weights, and then delete the shared copy.

    Raises:
        UserError: the workers' models differ.
    """
    view = JobView(transport, transport.directory)
    while not interrupted():
        joining.check_membership()
        check_models(transport)
        missing_ranks = view.awaited_founders()
        if ready:
            starting = [
                rank for rank in range(transport.directory.founders) if _is_starting(transport, view.newest(rank))
            ]
            missing_ranks = sorted({*missing_ranks, *starting})
        if ready and not missing_ranks:
            (transport.directory.tensors / "initial").unlink(missing_ok=True)
        if not missing_ranks or view.has_begun():
            return
        if _has_passed(deadline):
            _log.warning(
                "worker %d: starting without workers %s, which have not started", transport.me.rank, missing_ranks
            )
            return
        time.sleep(poll_s)


def check_reachable(job: Job, view: JobView, timeout_s: float, interrupted: Callable[[], bool]) -> None:
    """After the wait for the initial workers has timed out, stop if some of them are about to train without this one.

    A silent worker may have failed, which the job survives. If it reports through the store that it has given up
    waiting too, it is alive. The two can then still exchange weights through a worker that both have heard from.
    """
    hosts, missing_ranks = job.hosts, view.awaited_founders()
    if hosts is None or not missing_ranks:
        return
    heard_from = {rank for rank in range(job.directory.founders) if view.has_joined(rank)}
    deadline = time.monotonic() + timeout_s  # by then, the wait of any worker that has started is over
    with contextlib.suppress(RuntimeError):  # the store may have failed with its host
        hosts.put(f"heard_from/{job.rank}", sorted(heard_from))
        pending = {rank for rank in missing_ranks if hosts.has(f"member/{rank}")}
        while pending and time.monotonic() < deadline and not interrupted():
            pending = {rank for rank in pending if not view.has_joined(rank)}
            for rank in [rank for rank in pending if hosts.has(f"heard_from/{rank}")]:
                pending.remove(rank)
                if heard_from.isdisjoint(hosts.get(f"heard_from/{rank}", timeout_s)):
                    time.sleep(_RELAY_S)
                    job.checks.fail(
                        "unreachable_workers",
                        f"worker {rank} runs on another host, but has not reached worker {job.rank} in {timeout_s:g} s,"
                        " so they would train separate models; set UCX_NET_DEVICES to a network interface that connects"
                        " both hosts, and open the ports of UCX_TCP_PORT_RANGE in the firewall",
                    )
                    return
            time.sleep(_REPORT_POLL_S)


def check_models(transport: Transport) -> None:
    """Raise `UserError` unless all live workers have the same model."""
    for worker_id in transport.members():
        if worker_id != transport.me:
            transport.check(worker_id)


def _is_starting(transport: Transport, worker_id: WorkerId | None) -> bool:
    if worker_id is None:
        return False
    return transport.status_of(worker_id).state == State.STARTING and _is_alive(transport, worker_id)
