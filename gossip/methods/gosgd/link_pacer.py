"""Measures the link to other hosts, and keeps messages from queueing on it.

A queued message goes stale, and its mass misses updates. Each acknowledgement therefore tells the sender when the
transfer ended. The time during which any of its blocks was in transit, divided by their number, is what a block costs
on the link. This includes the effect of other traffic, so workers that share a link each find their share.

Blocks that share the link all arrive late, so they leave one after another. More are in flight for round trips in
which a transfer leaves the link idle: those of its request and of TCP's slow start do not count as time in transit.

A worker sends only between steps or micro-batches, and does not know how long the next will take. It queues what the
link can carry during a short one. The link then idles during a long one, which costs less than stale messages do.

The same measurement for a single peer limits the traffic to a host whose link is slower than the others.
"""

import math
from collections import defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

from gosgd.gossip.communication.queue.message import Peer
from gosgd.gossip.methods.gosgd.protocol import MessageQueue

BUSY_FRACTION = 0.95
"""Fraction of the time for which a worker keeps its link busy. During the rest, a queue drains."""
_SPACING = 0.6
"""Blocks leave this fraction of their time apart. At 1, an estimate that is too long would confirm itself."""
_TCP_INITIAL_WINDOW = 14_600
_COLD_FRACTION = 0.5
"""The fraction of slow start that a transfer is assumed to repeat, because its connection has been idle."""
_MAX_DEPTH, _MAX_FRACTION_IN_TRANSIT = 3, 0.5
"""Limits for the transfers that overlap because of slow start: their number, and their fraction of all blocks."""
_BACKLOG_STEPS = 1.5
"""A worker can only send between steps, so it may give a connection enough to send for this many steps."""
_SHORT_PAUSE_QUANTILE, _MEASURED_PAUSES = 1 / 3, 48
"""A pause between two chances to send is short if it is at this quantile of so many recent ones."""
_BACKLOG_PAUSES = 1.2
"""The link may get enough to send for this many short pauses. Above 1, it stays busy if all pauses are equal."""
_SLOW_PEER_FACTOR = 4
"""A connection that is this much slower than the fastest is limited by the peer, and says nothing about our link."""
_MEASURED_PUSHES, _MIN_MEASURED_BLOCKS = 3, 12


class _Transfer(NamedTuple):
    start: float
    end: float


@dataclass(slots=True, eq=False)
class _Connection:
    block_s: float = 0.0  # time per block, or 0 until it is measured
    busy_until: float = -math.inf  # when the blocks sent so far are expected to have left


def _busy_seconds_per_block(transfers: Iterable[_Transfer]) -> float:
    """Return the time during which any of the transfers was in progress, divided by their number."""
    in_order = sorted(transfers)
    busy_s, busy_until = 0.0, -math.inf
    for start, end in in_order:
        busy_s += max(0.0, end - max(start, busy_until))
        busy_until = max(busy_until, end)
    return max(busy_s / len(in_order), 1e-9)  # 0 would mean that nothing was measured


class LinkPacer:
    """Measures and limits this worker's traffic to other hosts.

    Args:
        block_bytes: the usual size of a message.

    Attributes:
        push_s: time that a push of all blocks occupies this worker's link, or None until it is measured.
        blocks_sent: number of blocks sent so far, of which `remote_blocks_sent` went to other hosts.
    """

    def __init__(self, queue: MessageQueue, block_bytes: int = 0) -> None:
        self._queue = queue
        self._block_bytes = block_bytes
        self._clock = queue.transport.clock
        self._connections: dict[Peer, _Connection] = {}
        self._window = max(_MIN_MEASURED_BLOCKS, _MEASURED_PUSHES * queue.transport.blocks)
        self._recent_transfers: deque[tuple[_Connection, _Transfer]] = deque(maxlen=self._window)
        self._step_s = 0.0
        self._next_departure = -math.inf
        self._chances: deque[float] = deque(maxlen=_MEASURED_PAUSES + 1)
        self._backlog_s = 0.0
        self._busy_until = -math.inf
        self.blocks_sent = 0
        self.remote_blocks_sent = 0
        self.push_s: float | None = None

    @property
    def remote_fraction(self) -> float:
        """Fraction of this worker's messages that went to other hosts."""
        return self.remote_blocks_sent / max(1, self.blocks_sent)

    def is_remote(self, peer: Peer) -> bool:
        transport = self._queue.transport
        if self._clock.simulated:
            return self._clock.crosses_link(transport.me.rank, peer.member.rank)
        return not transport.same_host(transport.me, peer.member)

    def count_chance(self) -> None:
        """Note that this worker can send now, because a step or a micro-batch has ended."""
        self._chances.append(self._clock.now())

    def room(self) -> int | None:
        """Return how many more blocks may queue for the link, or None until it is measured."""
        if self.push_s is None:
            return None
        free_s = self._backlog_s - max(0.0, self._busy_until - self._clock.now())
        return max(0, math.ceil(free_s / self.push_s * self._queue.transport.blocks))

    def allowed(self, peers: list[Peer]) -> list[Peer]:
        """Filter `peers` to those whose connection has room for a block. Peers on this host always have."""
        return [peer for peer in peers if self._has_room(peer)]

    def _has_room(self, peer: Peer) -> bool:
        connection = self._connections.get(peer)
        if connection is None:
            return True
        if self._next_departure > self._clock.now() + self._step_s:  # a copy after the next step will be fresher
            return False
        if not connection.block_s:
            return not peer.pending
        return connection.busy_until <= self._clock.now() + _BACKLOG_STEPS * self._step_s

    def schedule(self, peer: Peer) -> float | None:
        """Return when a new block may leave for a remote peer, so that it does not slow down the blocks before it."""
        if not self.is_remote(peer):
            return None
        now = self._clock.now()
        departure = min(max(now, self._next_departure), now + self._step_s)
        self._next_departure = departure + _SPACING * (self.push_s or 0.0) / self._queue.transport.blocks
        return departure

    def sent(self, peer: Peer, blocks: int = 1) -> None:
        """Count a sent block, and reserve the peer's connection for the time that `blocks` blocks take."""
        self.blocks_sent += 1
        if not self.is_remote(peer):
            return
        self.remote_blocks_sent += 1
        link_s = blocks * (self.push_s or 0.0) / self._queue.transport.blocks
        self._busy_until = max(self._busy_until, self._clock.now()) + link_s
        connection = self._connections.setdefault(peer, _Connection())
        # A peer that receives faster than it can send would accumulate mass.
        block_s = max(connection.block_s, peer.status.link_interval_s)
        connection.busy_until = max(connection.busy_until, self._clock.now()) + blocks * block_s / BUSY_FRACTION

    def delivered(self, peer: Peer, start: float, end: float) -> None:
        """Record that a block was in transit from `start` to `end`, not counting the latency."""
        connection = self._connections.get(peer)
        if connection is None:
            return
        max_depth = min(_MAX_DEPTH, max(1, _MAX_FRACTION_IN_TRANSIT * self._queue.transport.blocks))
        # Slow start is only an estimate. Deducted from the first, lone transfers, it would let the job flood the link.
        if len(self._recent_transfers) >= _MIN_MEASURED_BLOCKS:
            end = max(end - self._slow_start_s(peer), start + (end - start) / max_depth)
        self._recent_transfers.append((connection, _Transfer(start, end)))
        connection.block_s = connection.block_s or max(0.0, end - start)
        # TCP shares a link unevenly, so a connection can fall far behind its estimate.
        connection.busy_until = max(connection.busy_until, end + len(peer.pending) * connection.block_s)

    def _slow_start_s(self, peer: Peer) -> float:
        """Estimate how long a block waits for TCP's congestion window, which doubles with each round trip."""
        windows = self._clock.simulated_bytes(self._block_bytes) / _TCP_INITIAL_WINDOW
        return _COLD_FRACTION * math.log2(max(1, windows)) * self._queue.transport.round_trip_s(peer.member)

    def update(self, step_s: float) -> None:
        """Recompute the estimates from the recent transfers. `step_s` is the mean time of this worker's steps."""
        self._step_s = step_s
        self._connections = {peer: self._connections[peer] for peer in self._queue.peers if peer in self._connections}
        if not self._recent_transfers:
            return
        by_connection = defaultdict(list)
        for connection, transfer in self._recent_transfers:
            by_connection[connection].append(transfer)
        for connection, transfers in by_connection.items():
            connection.block_s = _busy_seconds_per_block(transfers)
        fastest_s = min(connection.block_s for connection in by_connection)
        self._queue.status.set_link_interval_s(fastest_s)
        link_limited = (
            transfer
            for connection, transfer in self._recent_transfers
            if connection.block_s <= _SLOW_PEER_FACTOR * fastest_s
        )
        self.push_s = self._queue.transport.blocks * _busy_seconds_per_block(link_limited)
        pauses = sorted(later - earlier for earlier, later in pairwise(self._chances))
        short_pause_s = pauses[int(_SHORT_PAUSE_QUANTILE * len(pauses))]
        # Within one push, no block waits behind an older copy of itself.
        self._backlog_s = min(max(_BACKLOG_PAUSES * short_pause_s, self.push_s), _BACKLOG_STEPS * step_s)
