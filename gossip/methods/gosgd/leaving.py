"""A GoSGD worker leaves by handing its mass to a peer, so that the last one holds the consensus model."""

from __future__ import annotations

from gosgd.gossip.communication.membership.member import State
from gosgd.gossip.communication.queue.message import Peer
from gosgd.gossip.methods.gosgd.protocol import MessageQueue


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
