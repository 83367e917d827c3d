"""The link model: nodes with full-duplex links on a switch that is never the bottleneck.

A connection from one rank to another carries one message at a time. Like TCP flows, the busy connections of a link get
equal shares of its bandwidth, and a message moves at the smaller of its two shares:

    rate = min(uplink of the sender / its busy connections, downlink of the receiver / its busy connections)

A message arrives one latency after its last byte was sent. Inside a node, each rank has a link of its own, without
latency. An event updates only the connections that share a link with it.
"""

import heapq
import math
from collections.abc import Hashable, Iterable, Sequence
from typing import NamedTuple

# The state consists of plain tuples, because asynchronous workers pickle it in every step.
_Connection = tuple[int, int]
"""The sender and the receiver."""
_Queued = tuple[float, int, Hashable, _Connection, int]
"""A message's start time, its number in the order of sending, its key, its connection and its bytes."""
_Flow = tuple[int, int, float, float, float]
"""A busy connection's uplink and downlink, the time when its rate last changed, the bytes left then, and that rate."""


class Message(NamedTuple):
    """A simulated message that is ready to send at time `start`. `key` identifies it on delivery."""

    key: Hashable
    sender: int
    receiver: int
    nbytes: int
    start: float


class Delivery(NamedTuple):
    """A delivered message with its transmission start time and arrival time."""

    key: Hashable
    sender: int
    receiver: int
    began: float
    arrived: float


def all_reduce_seconds(nbytes: int, workers: int, bytes_per_s: float, latency_s: float) -> float:
    """Return the time of a ring all-reduce: 2 (M - 1) rounds, in each of which every link carries 1/M of the tensor."""
    return 2 * (workers - 1) * (latency_s + nbytes / workers / bytes_per_s)


class Network:
    """Simulates point-to-point transfers between ranks. Time passes only in `advance`.

    Args:
        hosts: number of nodes.
        bytes_per_s: one bandwidth for all nodes, or one per node.
        links_per_node: number of network cards among which a node's bandwidth is divided.
        gpus_per_rank: a rank sends from the first of its GPUs, and GPU i of a node uses card i % `links_per_node`.

    Attributes:
        now: the current time in seconds.
        in_flight: the number of messages that have not arrived, for each key that has any.
    """

    def __init__(
        self,
        hosts: int,
        bytes_per_s: float | Sequence[float],
        latency_s: float = 0.0,
        ranks_per_node: int = 1,
        intra_node_bytes_per_s: float = math.inf,
        links_per_node: int = 1,
        gpus_per_rank: int = 1,
    ) -> None:
        self.now = 0.0
        self._latency_s = latency_s
        self.ranks_per_node = ranks_per_node
        self._links_per_node = links_per_node
        self._gpus_per_rank = gpus_per_rank
        self._num_cards = hosts * links_per_node
        node_bandwidths = [bytes_per_s] * hosts if isinstance(bytes_per_s, int | float) else bytes_per_s
        cards = [bandwidth / links_per_node for bandwidth in node_bandwidths for _ in range(links_per_node)]
        # The cards are followed by each rank's intra-node link.
        self._uplinks = cards + [float(intra_node_bytes_per_s)] * (hosts * ranks_per_node)
        self._downlinks = self._uplinks.copy()
        self._sent = 0
        self.clear()

    def clear(self) -> None:
        """Drop all in-flight messages."""
        self.in_flight: dict[Hashable, int] = {}
        self._unstarted: list[_Queued] = []  # a heap
        self._queues: dict[_Connection, list[_Queued]] = {}  # of the busy connections, which transmit the first message
        self._flows: dict[_Connection, _Flow] = {}
        self._first_byte_at: dict[_Connection, float] = {}
        self._last_byte_at: dict[_Connection, float] = {}
        self._on_uplink: dict[int, list[_Connection]] = {}
        self._on_downlink: dict[int, list[_Connection]] = {}
        self._arrivals: list[tuple[float, int, Hashable, _Connection, float]] = []  # a heap; the last is the beginning

    def bandwidths(self) -> list[list[float]]:
        """Return the bytes per second of all uplinks and of all downlinks, numbered as in `route`."""
        return [self._uplinks.copy(), self._downlinks.copy()]

    def set_uplink(self, host: int, bytes_per_s: float) -> None:
        cards = self._links_per_node
        self._uplinks[host * cards : (host + 1) * cards] = [bytes_per_s / cards] * cards
        self._share_bandwidth([*self._flows])

    def send(self, messages: Sequence[Message]) -> None:
        """Queue messages for transmission. Their start times must not be in the past."""
        for key, sender, receiver, nbytes, start in messages:
            self._sent += 1
            self.in_flight[key] = self.in_flight.get(key, 0) + 1
            heapq.heappush(self._unstarted, (start, self._sent, key, (sender, receiver), nbytes))

    def route(self, sender: int, receiver: int) -> tuple[int, int, float]:
        """Return the uplink, the downlink and the latency of a message."""
        if sender // self.ranks_per_node == receiver // self.ranks_per_node:
            return self._num_cards + sender, self._num_cards + receiver, 0.0
        return self.card(sender), self.card(receiver), self._latency_s

    def card(self, rank: int, gpu: int = 0) -> int:
        """Return the link through which one of a rank's GPUs reaches other nodes."""
        node, local_rank = divmod(rank, self.ranks_per_node)
        return node * self._links_per_node + (local_rank * self._gpus_per_rank + gpu) % self._links_per_node

    def advance(self, until: float = math.inf) -> list[Delivery]:
        """Advance to the next arrival and return the delivered messages, or stop at `until` and return none."""
        while self.in_flight:
            next_start = self._unstarted[0][0] if self._unstarted else math.inf
            next_end = min(self._last_byte_at.values()) if self._last_byte_at else math.inf
            next_arrival = self._arrivals[0][0] if self._arrivals else math.inf
            time = min(next_start, next_end, next_arrival)
            if time > until:
                break
            if time > self.now:
                self.now = time
            if time == next_end:
                self._end_transmissions()
            elif time == next_start:
                self._start_messages()
            else:
                return self._pop_deliveries()
        if until < math.inf:
            self.now = max(self.now, until)
        return []

    def _start_messages(self) -> None:
        affected: set[_Connection] = set()
        while self._unstarted and self._unstarted[0][0] <= self.now:
            message = heapq.heappop(self._unstarted)
            connection = message[3]
            if connection in self._queues:
                self._queues[connection].append(message)
                continue
            uplink, downlink, _ = self.route(*connection)
            self._queues[connection] = [message]
            self._transmit_next(connection, uplink, downlink)
            for users in self._on_uplink.setdefault(uplink, []), self._on_downlink.setdefault(downlink, []):
                users.append(connection)
                affected.update(users)
        self._share_bandwidth(affected)

    def _transmit_next(self, connection: _Connection, uplink: int, downlink: int) -> None:
        self._flows[connection] = uplink, downlink, self.now, self._queues[connection][0][-1], 0.0
        self._first_byte_at[connection] = self.now

    def _end_transmissions(self) -> None:
        affected: set[_Connection] = set()
        now = self.now
        for connection in [connection for connection, time in self._last_byte_at.items() if time <= now]:
            uplink, downlink, latency_s = self.route(*connection)
            _, number, key, _, _ = self._queues[connection].pop(0)
            began = self._first_byte_at.pop(connection)
            heapq.heappush(self._arrivals, (now + latency_s, number, key, connection, began))
            if self._queues[connection]:
                self._transmit_next(connection, uplink, downlink)
                affected.add(connection)
                continue
            del self._queues[connection], self._flows[connection], self._last_byte_at[connection]
            affected.discard(connection)
            for users in self._on_uplink[uplink], self._on_downlink[downlink]:
                users.remove(connection)
                affected.update(users)
        self._share_bandwidth(affected)

    def _share_bandwidth(self, connections: Iterable[_Connection]) -> None:
        now = self.now
        for connection in connections:
            uplink, downlink, changed_at, bytes_left, old_rate = self._flows[connection]
            rate = min(
                self._uplinks[uplink] / len(self._on_uplink[uplink]),
                self._downlinks[downlink] / len(self._on_downlink[downlink]),
            )
            if rate != old_rate:
                if now > changed_at:  # an infinite rate times no time is undefined
                    bytes_left = max(bytes_left - old_rate * (now - changed_at), 0)
                self._flows[connection] = uplink, downlink, now, bytes_left, rate
                self._last_byte_at[connection] = now + bytes_left / rate

    def _pop_deliveries(self) -> list[Delivery]:
        deliveries = []
        while self._arrivals and self._arrivals[0][0] <= self.now:
            _, _, key, (sender, receiver), began = heapq.heappop(self._arrivals)
            deliveries.append(Delivery(key, sender, receiver, began, self.now))
            if remaining := self.in_flight.pop(key) - 1:
                self.in_flight[key] = remaining
        return deliveries
