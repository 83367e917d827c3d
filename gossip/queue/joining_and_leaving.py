"""Maintenance of a worker's queue, bootstrap of joining workers, restart of a job, and leaving.

No function that is called during training waits for another worker.
"""

from __future__ import annotations

import time
from typing import Any

from gosgd.gossip.membership.member import Member, State
from gosgd.gossip.membership.status import MemberStatus, any_joining
from gosgd.gossip.queue.mass import split
from gosgd.gossip.queue.message import Peer
from gosgd.gossip.queue.peers import Peers
from gosgd.gossip.queue.protocol import MessageQueue

_PASS_ON_S = 3.0
_ACTIVE = int(State.ACTIVE)  # compared after every step; a look-up in an Enum takes longer than reading the state


class JobOverError(RuntimeError):
    """A worker joined after the last one had left with the consensus model."""


def maintain(queue: MessageQueue, step: int) -> None:
    """Discover new workers, merge messages, bootstrap joining workers and remove dead ones, after every step."""
    queue.discover()
    queue.poll()
    if queue.status.state == _ACTIVE:
        queue.mint()
        if any_joining(queue.peer_statuses):
            bootstrap(queue, step)
    queue.check_members(time.monotonic())


def bootstrap(queue: MessageQueue, step: int) -> None:
    """Send weights to joining workers that have no message yet. They do nothing until all blocks have arrived."""
    for peer in queue.peers:
        if _wants_weights(queue, peer):
            blocks = range(len(queue.masses))
            for block in [*blocks[peer.next_block :], *blocks[: peer.next_block]]:
                _, shares = split(queue.masses[block])
                if not queue.has_unread(peer, block) and queue.push(peer, shares, step, block):
                    peer.next_block = block + 1


def _wants_weights(queue: MessageQueue, peer: Peer) -> bool:
    joining = peer.state() == State.JOINING and peer in queue.reachable()
    return joining and queue.joining.may_send_first_weights(peer.member)


def pass_weights_on(queue: MessageQueue, step: int) -> None:
    """Send the weights that have just arrived from another host to the joining workers of this one, before a step.

    Unlike the other functions this one waits, because the slots may hold only a part of the blocks.
    """
    transport = queue.transport
    deadline = time.monotonic() + _PASS_ON_S
    while time.monotonic() < deadline and any(
        transport.same_host(transport.me, peer.member) and _wants_weights(queue, peer) for peer in queue.peers
    ):
        maintain(queue, step)
        time.sleep(0.001)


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


def _order_of_beginning(member: Member, status: MemberStatus) -> tuple[bool, Member]:
    without_mass = status.initial_mass == 0
    return without_mass, member


def leave(queue: MessageQueue, step: int) -> bool | None:
    """Make one attempt to leave the job: read all messages, then send the whole mass to another worker.

    Workers that have been out of reach for long are ignored. Their mass and the messages to them are lost.

    Returns:
        None if the caller has to try again. True if this worker is the last one, so that its model is the consensus.
        False if its mass has been handed over and it may end.
    """
    queue.status.become_leaving()
    queue.discover()
    queue.poll()
    queue.remove_dead()
    expected = queue.expected()
    if not expected:
        return True
    if queue.mass == 0 and not any(peer.pending for peer in expected):
        queue.status.become_gone()
        return False
    heir = _choose_heir(queue, expected)
    if heir is not None:
        for block, mass in enumerate(queue.masses):
            # No later step would correct a rounding error in the final model.
            queue.push(heir, mass, step, block, exact=True)
    return None


def _choose_heir(queue: MessageQueue, expected: list[Peer]) -> Peer | None:
    """Return the peer that gets the mass of a leaving worker, or None if the worker has to wait.

    The heir is the lowest worker that stays. If none stays, mass flows to lower ranks only and the lowest worker
    waits, so that exactly one worker ends with the whole mass.
    """
    me = queue.transport.me
    reachable = queue.reachable()
    staying = [peer for peer in reachable if peer.state() in (State.JOINING, State.ACTIVE)]
    heir = _lowest(staying or expected)
    if not queue.transport.same_host(me, heir.member):
        # Otherwise all workers would send their weights through the link of the lowest one.
        candidates = staying or [peer for peer in reachable if peer.member < me]
        near = [peer for peer in candidates if queue.transport.same_host(me, peer.member)]
        if near:
            heir = _lowest(near)
    if staying or (heir in reachable and heir.member < me):
        return heir
    return None


def _lowest(peers: list[Peer]) -> Peer:
    return min(peers, key=lambda peer: peer.member)
