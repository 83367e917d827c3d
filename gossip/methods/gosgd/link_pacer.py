"""Spacing of the messages to other hosts, so that they fill the link without queueing on it.

A message that waits in a queue gets old, and the mass in it misses the updates of that time. So each worker measures
how long a message from another host takes, and publishes the interval that its host's link can carry for every pair of
workers. A pair uses the longer interval of its two workers. It then sends equally often in both directions, so no
host collects mass, and a slow host does not slow down the pairs of other hosts.

A worker also limits the number of its messages that are under way. If all peers got one at once, each would take as
long as all of them, and the interval that follows from this time would leave the link idle until the next burst.
"""

from __future__ import annotations

import math
import random

from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.queue.message import Peer
from gosgd.gossip.methods.gosgd.protocol import MessageQueue

_CONCURRENT_TRANSFERS = 1.5
"""Mean number of messages that are on their way to one host. With fewer the link idles, and with more they queue."""
_MOST_UNDER_WAY = 2
"""Messages of one worker to other hosts."""
_STEPS_TO_READ = 3
"""A message may be unread for this long after it has arrived. So on a faster link that says nothing about the link."""
_OVERDUE = 3
"""A message that is unread after this many times the usual transfer is not under way: its receiver has stopped."""


class LinkPacer:
    """Decides whether a peer on another host may get a message now.

    Args:
        message_bytes: size of a message with all blocks.
        processes: number of processes of each worker. They share the link, but each has a queue of its own.
        generator: source of randomness.
    """

    def __init__(self, queue: MessageQueue, message_bytes: int, processes: int, generator: random.Random) -> None:
        self._queue = queue
        self._message_bytes = message_bytes
        self._processes = processes
        self._generator = generator
        self._sent_at: dict[WorkerId, float] = {}  # without the wait for the end of a step
        self._left_at: dict[WorkerId, float] = {}

    def is_remote(self, peer: Peer) -> bool:
        """Return whether a peer is on another host."""
        transport = self._queue.transport
        return not transport.same_host(transport.me, peer.member)

    def transfer_s(self) -> float | None:
        """Return the time that a message from another host takes, or None before the first one has arrived."""
        throughput = self._queue.transport.link_throughput()
        return None if throughput is None else self._message_bytes / throughput

    def update(self) -> None:
        """Publish the interval between two messages of a pair that the link of this host can carry."""
        transfer_s = self.transfer_s()
        if transfer_s is None:
            return
        peers = self._queue.reachable()
        remote = sum(self.is_remote(peer) for peer in peers)
        here = 1 + len(peers) - remote
        pairs = here * remote * self._processes
        # By Little's law, pairs * transfer_s / interval messages are under way. More of them would share the link and
        # take longer, which lengthens the interval again.
        self._queue.status.set_link_interval_s(transfer_s * max(1.0, pairs / _CONCURRENT_TRANSFERS))
        members = {peer.member for peer in self._queue.peers}
        self._sent_at = {member: at for member, at in self._sent_at.items() if member in members}
        self._left_at = {member: at for member, at in self._left_at.items() if member in members}

    def interval_s(self, peer: Peer) -> float:
        """Return the time between two messages to a peer on another host. It is 0 until the link is measured."""
        return max(self._queue.status.link_interval_s, peer.status.link_interval_s)

    def allowed(self, peers: list[Peer], now: float) -> list[Peer]:
        """Return those of some peers that may get a message now. Peers on this host always may."""
        due = [peer for peer in peers if self.is_remote(peer) and self._is_due(peer, now)]
        if due:
            due.sort(key=lambda peer: self._sent_at.get(peer.member, -math.inf))
            del due[self._room(now) :]
        return [peer for peer in peers if peer in due or not self.is_remote(peer)]

    def _room(self, now: float) -> int:
        """Return how many further messages may leave now."""
        transfer_s = self.transfer_s() or math.inf
        peers = self._queue.reachable()
        if transfer_s < _STEPS_TO_READ * self._queue.status.step_s:
            return len(peers)
        ages = [now - self._left_at.get(peer.member, -math.inf) for peer in peers if peer.pending]
        return max(0, _MOST_UNDER_WAY - sum(age < _OVERDUE * transfer_s for age in ages))

    def _is_due(self, peer: Peer, now: float) -> bool:
        interval_s = self.interval_s(peer)
        if not interval_s:
            return self._queue.has_read(peer)
        if peer.member not in self._sent_at:  # pairs begin at different times, so that they do not send in bursts
            self._sent_at[peer.member] = now - self._generator.random() * interval_s
        return now - self._sent_at[peer.member] >= interval_s and self._queue.has_read(peer)

    def sent(self, peer: Peer, now: float) -> None:
        """Take note of a message."""
        if self.is_remote(peer):
            self._left_at[peer.member] = now
        if peer.member in self._sent_at:
            # Messages leave only after a step. The wait for it does not count, up to half of an interval.
            interval_s = self.interval_s(peer)
            self._sent_at[peer.member] = max(self._sent_at[peer.member] + interval_s, now - interval_s / 2)
