"""The link model: nodes with full-duplex links on a switch that is never the bottleneck.

A connection from one rank to another carries one message at a time. Like TCP flows, the busy connections of a link get
equal shares of its bandwidth, and a message moves at the smaller of its two shares:

    rate = min(uplink of the sender / its busy connections, downlink of the receiver / its busy connections)

A message arrives one latency after its last byte was sent. Inside a node, each rank has a link of its own, without
latency.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple

import numpy as np

_NUM_COLUMNS, _LATENCY_COLUMN = 10, 4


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

    Attributes:
        now: the current time in seconds.
        in_flight: the keys of the messages that have not arrived, in the order in which they were sent.
    """

    def __init__(
        self,
        hosts: int,
        bytes_per_s: float | Sequence[float],
        latency_s: float = 0.0,
        ranks_per_node: int = 1,
        intra_node_bytes_per_s: float = math.inf,
    ) -> None:
        self.now = 0.0
        self._latency_s = latency_s
        self._num_nodes = hosts
        self._ranks_per_node = ranks_per_node
        # Row 0 holds uplinks and row 1 downlinks. The columns are the nodes, followed by each rank's intra-node link.
        self._bandwidths = np.full((2, hosts * (1 + ranks_per_node)), float(intra_node_bytes_per_s))
        self._bandwidths[:, :hosts] = bytes_per_s
        self.clear()

    def clear(self) -> None:
        """Drop all in-flight messages."""
        self.in_flight: list[Hashable] = []
        # One row per in-flight message, in an array as there can be thousands. `_update_transfers` names the columns.
        self._table = np.empty((0, _NUM_COLUMNS))
        self._last_update_time = self.now
        self._next_event_time = math.inf

    # Pickle the arrays as bytes, which is several times faster. Asynchronous workers pickle the network in every step.

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_table": self._table.tobytes(), "_bandwidths": self._bandwidths.tobytes()}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self._table = np.frombuffer(bytearray(state["_table"])).reshape(-1, _NUM_COLUMNS)
        self._bandwidths = np.frombuffer(bytearray(state["_bandwidths"])).reshape(2, -1)

    def set_uplink(self, host: int, bytes_per_s: float) -> None:
        self._bandwidths[0, host] = bytes_per_s
        self._update_transfers()

    def send(self, messages: Sequence[Message]) -> None:
        """Queue messages for transmission. Their start times must not be in the past."""
        self.in_flight += [message.key for message in messages]
        rows = [
            (msg.sender, msg.receiver, *self._route(msg), msg.start, msg.nbytes, 0.0, math.inf, math.inf)
            for msg in messages
        ]
        self._table = np.vstack([self._table, rows])
        self._update_transfers()

    def _route(self, message: Message) -> tuple[int, int, float]:
        """Return the uplink, the downlink and the latency of a message."""
        source_node, target_node = message.sender // self._ranks_per_node, message.receiver // self._ranks_per_node
        if source_node == target_node:
            return self._num_nodes + message.sender, self._num_nodes + message.receiver, 0.0
        return source_node, target_node, self._latency_s

    def advance(self, until: float = math.inf) -> list[Delivery]:
        """Advance to the next arrival and return the delivered messages, or stop at `until` and return none."""
        while self.in_flight and self._next_event_time <= until:
            self.now = self._next_event_time
            deliveries = self._pop_deliveries()
            self._update_transfers()
            if deliveries:
                return deliveries
        if until < math.inf:
            self.now = max(self.now, until)
        return []

    def _pop_deliveries(self) -> list[Delivery]:
        has_arrived = self._table[:, -1] + self._table[:, _LATENCY_COLUMN] <= self.now
        keys = itertools.compress(self.in_flight, has_arrived)
        deliveries = [
            Delivery(key, int(sender), int(receiver), start_time, self.now)
            for key, (sender, receiver, *_, start_time, _) in zip(keys, self._table[has_arrived].tolist(), strict=True)
        ]
        if deliveries:
            self.in_flight = list(itertools.compress(self.in_flight, ~has_arrived))
            self._table = self._table[~has_arrived]
        return deliveries

    def _update_transfers(self) -> None:
        """Update each transfer's progress, reallocate the bandwidth, and compute the time of the next event."""
        if not self.in_flight:
            self.clear()
            return
        now = self.now
        sender, receiver, uplink, downlink, latency, start, bytes_left, rate, first_byte_at, last_byte_at = (
            self._table.T
        )
        is_sent = last_byte_at <= now
        ready_rows = np.flatnonzero((start <= now) & ~is_sent)
        bytes_left[ready_rows] -= rate[ready_rows] * (now - self._last_update_time)
        self._last_update_time = now

        uplinks, downlinks = self._bandwidths
        _, first_per_connection = np.unique(sender[ready_rows] * len(uplinks) + receiver[ready_rows], return_index=True)
        active_rows = ready_rows[first_per_connection]
        sources, targets = uplink[active_rows].astype(int), downlink[active_rows].astype(int)
        rate[active_rows] = np.minimum(
            uplinks[sources] / np.bincount(sources)[sources], downlinks[targets] / np.bincount(targets)[targets]
        )
        first_byte_at[active_rows] = np.minimum(first_byte_at[active_rows], now)
        last_byte_at[active_rows] = now + np.maximum(bytes_left[active_rows], 0) / rate[active_rows]
        event_times = np.where(start > now, start, last_byte_at + latency * is_sent)
        self._next_event_time = float(event_times.min())
