"""Decides which asynchronous worker starts the job again when no peer has weights to send."""

from __future__ import annotations

from typing import Any

from gosgd.gossip.communication.membership.member import State, WorkerId
from gosgd.gossip.communication.membership.status import WorkerStatus
from gosgd.gossip.communication.queue.peers import Peers

PATIENCE_S = 10.0
"""Timeout after which a diverged worker returns to its script without weights, because peers may wait for it there."""


class JobOverError(RuntimeError):
    """A worker joined after the last one had left with the consensus model."""


def weights_are_lost(queue: Peers[Any]) -> bool:
    """Return whether all other workers are reachable and joining, too. Then none has weights, and one must begin.

    Workers that have been out of reach for long are ignored, because their host may never return.
    """
    if queue.joining.awaits_members():
        return False
    return all(queue.transport.reachable(peer.member) and peer.state() == State.JOINING for peer in queue.expected())


def must_begin(queue: Peers[Any]) -> bool:
    """Return whether this joining worker must begin: it is the lowest with initial mass, or the lowest of all.

    Two may begin if one has just appeared. This is harmless, because both continue from the same published weights.
    """
    own = _order_of_beginning(queue.transport.me, queue.status)
    return all(own < _order_of_beginning(peer.member, peer.status) for peer in queue.expected())


def _order_of_beginning(member: WorkerId, status: WorkerStatus) -> tuple[bool, WorkerId]:
    without_mass = status.initial_mass == 0
    return without_mass, member
