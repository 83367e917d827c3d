"""Common start of a job's founders: equal initial weights, and a wait until all are ready.

Founders wait for each other before training only, so that the first process does not train alone for seconds.
"""

from __future__ import annotations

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
from gosgd.gossip.runtime.job import Job
from gosgd.utils.atomic_files import publish_once
from gosgd.utils.usable_processors import usable_processors

_log = logging.getLogger("gosgd")
_POLL_S_PER_FOUNDER = 3e-4
_SHORTEST_POLL_S, _LONGEST_POLL_S = 0.001, 4.0


def polling_period(job: Job) -> float:
    """Return the seconds between two checks of all founders, so that waiting ones leave the CPUs to starting ones."""
    workers_per_cpu = max(1.0, len(job.local_ranks) / usable_processors())
    return min(max(_POLL_S_PER_FOUNDER * job.workers * workers_per_cpu, _SHORTEST_POLL_S), _LONGEST_POLL_S)


def agree_on_weights(
    transport: Transport,
    joining: JoinPolicy,
    vector: Tensor,
    keep: bool,
    deadline: float,
    interrupted: Callable[[], bool],
    poll_s: float = _SHORTEST_POLL_S,
) -> None:
    """Give all founders the initial weights of the lowest one.

    Args:
        vector: [D]; replaced unless this worker's weights are the ones agreed on.
        keep: whether this worker keeps its own weights, those of a run that is resumed.
        deadline: on the monotonic clock; after it, founders that have not appeared are no longer waited for.
        interrupted: ends the wait when it returns True.

    Raises:
        UserError: another worker runs another model.
    """
    spec = transport.spec
    initial = transport.directory.tensors / "initial"
    draft = transport.directory.file(transport.me, "initial")
    copy = transport.directory.file(transport.me, "fetched")

    def arrived() -> None:
        with contextlib.suppress(FileNotFoundError):  # this worker has published its own weights meanwhile
            publish_once(copy, initial)

    while not initial.exists() and not interrupted():
        lowest = _is_lowest_founder(transport, wait=time.monotonic() < deadline)
        if keep and not lowest:
            return
        if lowest:
            map_tensor(draft, spec.dimension, spec.dtype, create=True).copy_(vector)
            publish_once(draft, initial)
        else:
            joining.fetch_initial(lambda: map_tensor(copy, spec.dimension, spec.dtype, create=True), arrived)
            time.sleep(poll_s)
    copy.unlink(missing_ok=True)
    if initial.exists():
        check_models(transport)
        agreed = map_tensor(initial, spec.dimension, spec.dtype)
        joining.offer_initial(agreed)
        if not keep:
            vector.copy_(agreed)


def _is_lowest_founder(transport: Transport, wait: bool) -> bool:
    """Return whether no lower founder is alive. With `wait`, founders that have not appeared yet count as alive."""
    view = JobView(transport, transport.directory)
    awaited = view.awaited_founders() if wait else []
    for rank in range(transport.me.rank):
        founder = WorkerId(rank, 0)
        if rank in awaited or (view.newest(rank) == founder and not view.dead(founder)):
            return False
    return True


def wait_for_founders(
    transport: Transport,
    joining: JoinPolicy,
    deadline: float,
    interrupted: Callable[[], bool],
    poll_s: float = _SHORTEST_POLL_S,
    ready: bool = True,
) -> None:
    """Wait until every founder has appeared or is given up. When all are ready, the initial weights are removed.

    Args:
        deadline: on the monotonic clock.
        interrupted: ends the wait when it returns True.
        ready: whether founders that have appeared must be ready to train, too.

    Raises:
        UserError: another worker runs another model.
    """
    view = JobView(transport, transport.directory)
    while not interrupted():
        joining.check_membership()
        check_models(transport)
        late = view.awaited_founders()
        if ready:
            starting = [rank for rank in range(transport.directory.founders) if _is_starting(view, rank)]
            late = sorted({*late, *starting})
        if ready and not late:
            (transport.directory.tensors / "initial").unlink(missing_ok=True)
        if not late or view.has_begun():
            return
        if time.monotonic() > deadline:
            _log.warning("worker %d: starting without workers %s, which have not started", transport.me.rank, late)
            return
        time.sleep(poll_s)


def check_models(transport: Transport) -> None:
    """Check that all living workers run the same model.

    Raises:
        UserError: the models differ.
    """
    for member in transport.members():
        if member != transport.me:
            transport.check(member)


def _is_starting(view: JobView, rank: int) -> bool:
    """Return whether the worker with a rank has appeared, is alive, and is not ready to train yet."""
    member = view.newest(rank)
    return member is not None and view.status(member).state == State.STARTING and not view.dead(member)
