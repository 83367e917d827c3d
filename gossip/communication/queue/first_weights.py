"""Elects the worker that restarts asynchronous training when no peer has weights to send."""

from typing import Any

from gosgd.gossip.communication.membership.member import State, WorkerId
from gosgd.gossip.communication.membership.status import WorkerStatus
from gosgd.gossip.communication.queue.peers import Peers

WEIGHT_REQUEST_TIMEOUT_S = 10.0
"""How long a diverged worker waits for a peer's weights. Waiting forever could deadlock with a barrier in user code."""


class JobOverError(RuntimeError):
    """A worker tried to join a job that had already produced its final model."""


def weights_are_lost(queue: Peers[Any]) -> bool:
    """Return whether all peers are reachable and also waiting for weights, so that one must restart training.

    Peers that have been unreachable for a long time are ignored, because their host may never return.
    """
    if queue.joining.awaits_remote_peers():
        return False
    return all(queue.transport.reachable(peer.member) and peer.state() == State.JOINING for peer in queue.expected())


def must_restart_training(queue: Peers[Any]) -> bool:
    """Return whether this worker is elected to restart training when all workers are waiting for weights.

    Workers that started with a nonzero push-sum weight are preferred, then the lowest rank. A race may elect two
    workers, which is harmless because both resume from the same weight snapshot.
    """
    priority = _restart_priority(queue.transport.me, queue.status)
    return all(priority < _restart_priority(peer.member, peer.status) for peer in queue.expected())


def _restart_priority(worker_id: WorkerId, status: WorkerStatus) -> tuple[bool, WorkerId]:
    without_mass = status.initial_mass == 0
    return without_mass, worker_id
