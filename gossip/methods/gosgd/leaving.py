"""GoSGD shutdown: each worker sends its model and all its push-sum weight to a peer, so the last has the average."""

from __future__ import annotations

from gosgd.gossip.communication.membership.member import State
from gosgd.gossip.communication.queue.message import Peer
from gosgd.gossip.methods.gosgd.protocol import MessageQueue


def leave(queue: MessageQueue, step: int) -> bool | None:
    """Make one attempt to leave the job: read all messages, then send all push-sum weight (mass) to a peer.

    Workers that have long been unreachable are ignored. Their mass and any messages sent to them are lost.

    Returns:
        None if the caller must retry, True if this is the last worker and therefore holds the consensus model, or
        False if it has handed over its mass and may exit.
    """
    queue.status.become_leaving()
    queue.discover()
    queue.poll()
    queue.remove_dead()
    remaining_peers = queue.expected()
    if not remaining_peers:
        return True
    if queue.mass == 0 and not any(peer.pending for peer in remaining_peers):
        queue.status.confirm_hand_over()
        queue.status.become_gone()
        return False
    recipient = _choose_mass_recipient(queue, remaining_peers)
    if recipient is not None:
        for block, mass in enumerate(queue.masses):
            # Do not quantize: no later step would correct the error in the final model.
            queue.push(recipient, mass, step, block, exact=True)
    return None


def _choose_mass_recipient(queue: MessageQueue, remaining_peers: list[Peer]) -> Peer | None:
    """Return the peer that gets a leaving worker's push-sum weight (mass), or None if the worker must wait.

    The recipient is the lowest rank that is not leaving. If all workers are leaving, mass flows only to lower ranks
    and the lowest rank waits, so exactly one worker ends up with all the mass.
    """
    me = queue.transport.me
    reachable_peers = queue.reachable()
    staying_peers = [peer for peer in reachable_peers if peer.state() in (State.JOINING, State.ACTIVE)]
    recipient = _lowest_ranked(staying_peers or remaining_peers)
    if not queue.transport.same_host(me, recipient.member):
        # Prefer a peer on this host, so that the workers do not all send over the lowest rank's network link.
        candidates = staying_peers or [peer for peer in reachable_peers if peer.member < me]
        local_peers = [peer for peer in candidates if queue.transport.same_host(me, peer.member)]
        if local_peers:
            recipient = _lowest_ranked(local_peers)
    if staying_peers or (recipient in reachable_peers and recipient.member < me):
        return recipient
    return None


def _lowest_ranked(peers: list[Peer]) -> Peer:
    return min(peers, key=lambda peer: peer.member)
