"""GoSGD's receive path: merges the messages that have arrived, and sends initial weights to joining workers."""

from __future__ import annotations

import time

from gosgd.gossip.communication.membership.member import State
from gosgd.gossip.communication.membership.status import any_joining
from gosgd.gossip.communication.queue.mass import split_mass
from gosgd.gossip.communication.queue.message import Peer
from gosgd.gossip.methods.gosgd.protocol import MessageQueue

_FORWARD_TIMEOUT_S = 3.0
_ACTIVE = int(State.ACTIVE)  # a plain int avoids a slow Enum lookup in `poll`, which runs at every training step


def poll(queue: MessageQueue, step: int) -> None:
    """After each step, merge received weights, send initial weights to new workers, and remove failed workers."""
    queue.discover()
    queue.poll()
    if queue.status.state == _ACTIVE:
        queue.mint()
        if any_joining(queue.peer_statuses):
            bootstrap(queue, step)
    queue.check_members(time.monotonic())


def bootstrap(queue: MessageQueue, step: int) -> None:
    """Send each joining worker the parts of the model that no peer has sent it yet, so that it can start training."""
    for peer in queue.peers:
        if _needs_initial_weights(queue, peer):
            blocks = range(len(queue.masses))
            for block in [*blocks[peer.next_block :], *blocks[: peer.next_block]]:
                _, mass_units = split_mass(queue.masses[block])
                if not queue.has_unread(peer, block) and queue.push(peer, mass_units, step, block):
                    peer.next_block = block + 1


def _needs_initial_weights(queue: MessageQueue, peer: Peer) -> bool:
    is_joining = peer.state() == State.JOINING and peer in queue.reachable()
    return is_joining and queue.joining.may_send_first_weights(peer.member)


def forward_initial_weights(queue: MessageQueue, step: int) -> None:
    """Forward the initial weights received from another host to this host's joining workers, before training.

    This blocks for a limited time, because the send buffers may not hold all weight blocks at once.
    """
    transport = queue.transport
    deadline = time.monotonic() + _FORWARD_TIMEOUT_S
    while time.monotonic() < deadline and any(
        transport.same_host(transport.me, peer.member) and _needs_initial_weights(queue, peer) for peer in queue.peers
    ):
        poll(queue, step)
        time.sleep(0.001)
