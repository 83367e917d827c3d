"""Paces messages to other hosts, so that they saturate the network link without queueing.

A queued message goes stale, and its push-sum weight misses updates. Each worker therefore measures the transfer time of
incoming messages, and publishes the send interval per worker pair that its host's link can sustain. A pair uses the
longer of its two intervals. Traffic is thus symmetric, so no host accumulates push-sum weight, and a slow host does not
affect pairs on other hosts.

Each worker also limits its in-flight messages. A burst to all peers would inflate the measured transfer time, and the
resulting interval would leave the link idle until the next burst.
"""

from __future__ import annotations

import math
import random

from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.queue.message import Peer
from gosgd.gossip.methods.gosgd.protocol import MessageQueue

_CONCURRENT_TRANSFERS = 1.5
"""Target mean number of in-flight messages per receiving host. Fewer leave the link idle; more cause queueing."""
_MAX_IN_FLIGHT = 2
"""Maximum number of in-flight messages from one worker to other hosts."""
_READ_DELAY_STEPS = 3
"""A peer may take this many steps to read a delivered message. On faster links, unread messages are not limited."""
_STALL_FACTOR = 3
"""After this multiple of the transfer time, an unread message counts as stalled rather than in flight."""


class LinkPacer:
    """Rate-limits messages to other hosts according to the measured network bandwidth.

    Args:
        message_bytes: bytes needed to send the whole model once.
        processes: processes per worker, which send separately over the same network link.
    """

    def __init__(self, queue: MessageQueue, message_bytes: int, processes: int, generator: random.Random) -> None:
        self._queue = queue
        self._message_bytes = message_bytes
        self._processes_per_worker = processes
        self._generator = generator
        self._nominal_send_times: dict[WorkerId, float] = {}  # when each peer's last message was scheduled
        self._actual_send_times: dict[WorkerId, float] = {}

    def is_remote(self, peer: Peer) -> bool:
        transport = self._queue.transport
        return not transport.same_host(transport.me, peer.member)

    def transfer_s(self) -> float | None:
        """Return the transfer time of a message from another host, or None until a message has arrived."""
        throughput = self._queue.transport.link_throughput()
        return None if throughput is None else self._message_bytes / throughput

    def update(self) -> None:
        """Tell the peers how often each pair of workers may send without overloading this host's network link."""
        transfer_s = self.transfer_s()
        if transfer_s is None:
            return
        peers = self._queue.reachable()
        num_remote = sum(self.is_remote(peer) for peer in peers)
        num_local = 1 + len(peers) - num_remote
        num_pairs = num_local * num_remote * self._processes_per_worker
        # By Little's law, pairs * transfer_s / interval messages are in flight. This is self-correcting: too many
        # messages slow each other down, which lengthens the interval.
        self._queue.status.set_link_interval_s(transfer_s * max(1.0, num_pairs / _CONCURRENT_TRANSFERS))
        peer_ids = {peer.member for peer in self._queue.peers}
        self._nominal_send_times = {
            worker_id: sent_at for worker_id, sent_at in self._nominal_send_times.items() if worker_id in peer_ids
        }
        self._actual_send_times = {
            worker_id: sent_at for worker_id, sent_at in self._actual_send_times.items() if worker_id in peer_ids
        }

    def interval_s(self, peer: Peer) -> float:
        """Return the time between two messages to a peer on another host. It is 0 until the link is measured."""
        return max(self._queue.status.link_interval_s, peer.status.link_interval_s)

    def allowed(self, peers: list[Peer], now: float) -> list[Peer]:
        """Filter `peers` to those that may be sent a message now. Peers on this host are never rate-limited."""
        due_peers = [peer for peer in peers if self.is_remote(peer) and self._is_due(peer, now)]
        if due_peers:
            due_peers.sort(key=lambda peer: self._nominal_send_times.get(peer.member, -math.inf))
            del due_peers[self._send_capacity(now) :]
        return [peer for peer in peers if peer in due_peers or not self.is_remote(peer)]

    def _send_capacity(self, now: float) -> int:
        transfer_s = self.transfer_s() or math.inf
        peers = self._queue.reachable()
        if transfer_s < _READ_DELAY_STEPS * self._queue.status.step_s:
            return len(peers)
        unread_ages_s = [now - self._actual_send_times.get(peer.member, -math.inf) for peer in peers if peer.pending]
        return max(0, _MAX_IN_FLIGHT - sum(age < _STALL_FACTOR * transfer_s for age in unread_ages_s))

    def _is_due(self, peer: Peer, now: float) -> bool:
        interval_s = self.interval_s(peer)
        if not interval_s:
            return self._queue.has_read(peer)
        if peer.member not in self._nominal_send_times:  # randomize the first send time, to avoid bursts
            self._nominal_send_times[peer.member] = now - self._generator.random() * interval_s
        return now - self._nominal_send_times[peer.member] >= interval_s and self._queue.has_read(peer)

    def sent(self, peer: Peer, now: float) -> None:
        """Record the send time of a message to `peer`."""
        if self.is_remote(peer):
            self._actual_send_times[peer.member] = now
        if peer.member in self._nominal_send_times:
            # Sends wait for a step to end. To keep the rate, count from the scheduled time, up to half an interval ago.
            interval_s = self.interval_s(peer)
            self._nominal_send_times[peer.member] = max(
                self._nominal_send_times[peer.member] + interval_s, now - interval_s / 2
            )
