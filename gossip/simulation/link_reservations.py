"""Times the messages of all exchanges of a synchronous job on one network.

A worker needs the end of an exchange before the next one is known, although faster workers may have begun that one
earlier in simulated time. `Network.advance` cannot go back in time. So each exchange reserves the bandwidth that it
uses, and the messages of a later exchange share what is left, by the rule in network.py.
"""

import bisect
import heapq
import math
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from gosgd.gossip.simulation.network import Network

_FULLY_RESERVED = 1 - 1e-9
"""Equal shares of a link add up to its bandwidth only within rounding errors."""


class _Link:
    """One direction of a link, with its reserved bytes per second as a step function of time."""

    def __init__(self, bandwidth: float) -> None:
        self.bandwidth = bandwidth
        self.times = [0.0]
        self.reserved = [0.0]

    def free_at(self, time: float) -> tuple[float, float]:
        """Return the bandwidth that is not reserved, and the time at which it changes."""
        index = bisect.bisect(self.times, time)
        reserved = self.reserved[index - 1]
        free = self.bandwidth - reserved if reserved < _FULLY_RESERVED * self.bandwidth else 0.0
        return free, self.times[index] if index < len(self.times) else math.inf

    def reserve(self, rate_changes: dict[float, float]) -> None:
        """Add a load, given as its change at each time. The last change ends it."""
        indices = [self._split_at(time) for time in sorted(rate_changes)]
        rate = 0.0
        for index in range(indices[0], indices[-1]):
            rate += rate_changes.get(self.times[index], 0.0)
            self.reserved[index] += rate

    def _split_at(self, time: float) -> int:
        index = bisect.bisect(self.times, time)
        if self.times[index - 1] == time:
            return index - 1
        self.times.insert(index, time)
        self.reserved.insert(index, self.reserved[index - 1])
        return index

    def forget_before(self, time: float) -> None:
        index = max(1, bisect.bisect(self.times, time) - 1)
        del self.times[1:index], self.reserved[1:index]


@dataclass(slots=True)
class _Flow:
    """The bytes that one worker sends to another in one exchange."""

    links: tuple[_Link, _Link]
    latency_s: float
    bytes_left: float
    updated_at: float
    rate: float = 0.0
    first_byte_at: float = math.inf
    last_byte_at: float = math.inf

    def set_rate(self, now: float, rate: float) -> None:
        self.bytes_left -= self.rate * (now - self.updated_at)
        self.updated_at, self.rate = now, rate
        self.last_byte_at = now + max(self.bytes_left, 0) / rate if rate else math.inf
        if rate:
            self.first_byte_at = min(self.first_byte_at, now)


class _ExchangeSimulation:
    """Sends the flows of one exchange. An event updates only the flows that share a link with it."""

    def __init__(self, flows: Sequence[_Flow]) -> None:
        self._flows = flows
        self._next_event_times = [flow.updated_at for flow in flows]
        self._events = sorted((time, index) for index, time in enumerate(self._next_event_times))
        self._active: defaultdict[_Link, set[int]] = defaultdict(set)
        self._rate_changes: defaultdict[_Link, dict[float, float]] = defaultdict(lambda: defaultdict(float))

    def run(self) -> None:
        while self._events:
            now = self._events[0][0]
            for index in sorted({index for link in self._pop_events(now) for index in self._active[link]}):
                self._share_bandwidth(index, now)
        for link, changes in self._rate_changes.items():
            link.reserve(changes)

    def _pop_events(self, now: float) -> set[_Link]:
        """Start and end the flows that are due, and return the links on which the shares may have changed."""
        links: set[_Link] = set()
        while self._events and self._events[0][0] == now:
            _, index = heapq.heappop(self._events)
            if self._next_event_times[index] != now:  # the flow's rate has changed since this event was added
                continue
            self._next_event_times[index] = math.inf
            flow = self._flows[index]
            links.update(flow.links)
            if flow.last_byte_at <= now:
                self._change_load(flow, now, -flow.rate)
                for link in flow.links:
                    self._active[link].remove(index)
            else:
                for link in flow.links:
                    self._active[link].add(index)
        return links

    def _share_bandwidth(self, index: int, now: float) -> None:
        flow = self._flows[index]
        rate = event_time = math.inf
        for link in flow.links:
            free, free_until = link.free_at(now)
            rate = min(rate, free / len(self._active[link]))
            event_time = min(event_time, free_until)
        if rate != flow.rate:
            self._change_load(flow, now, rate - flow.rate)
            flow.set_rate(now, rate)
        event_time = min(event_time, flow.last_byte_at)
        if event_time != self._next_event_times[index]:
            self._next_event_times[index] = event_time
            heapq.heappush(self._events, (event_time, index))

    def _change_load(self, flow: _Flow, now: float, change: float) -> None:
        for link in flow.links:
            if link.bandwidth < math.inf:
                self._rate_changes[link][now] += change


class LinkReservations:
    """The bandwidth that the exchanges so far use on the links of `network`."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self._uplinks, self._downlinks = ([_Link(bandwidth) for bandwidth in row] for row in network.bandwidths())

    def add_exchange(
        self, senders: Sequence[int], receivers: Sequence[int], nbytes: int, ready_times: Sequence[float]
    ) -> list[tuple[float, float]]:
        """Return when each message begins and arrives. A worker's ready time must not decrease between calls."""
        node_size = self._network.ranks_per_node
        node_times = [min(ready_times[first : first + node_size]) for first in range(0, len(ready_times), node_size)]
        connections = list(zip(senders, receivers, strict=True))
        flows = {}
        for (sender, receiver), count in Counter(connections).items():
            source, target, latency_s = self._network.route(sender, receiver)
            uplink, downlink = self._uplinks[source], self._downlinks[target]
            uplink.forget_before(node_times[sender // node_size])
            downlink.forget_before(node_times[receiver // node_size])
            # gloo and NCCL transmit only after the receive is posted, so a message starts once both workers are ready.
            start = max(ready_times[sender], ready_times[receiver])
            flows[sender, receiver] = _Flow((uplink, downlink), latency_s, count * nbytes, start)
        _ExchangeSimulation(list(flows.values())).run()
        spans = {key: (flow.first_byte_at, flow.last_byte_at + flow.latency_s) for key, flow in flows.items()}
        return [spans[connection] for connection in connections]

    def state_dict(self) -> dict[str, Any]:
        links = self._uplinks + self._downlinks
        used = [[index, [*link.times], [*link.reserved]] for index, link in enumerate(links) if any(link.reserved)]
        return {"links": len(links), "used": used}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the reservations, unless the job resumes on a cluster with other links."""
        links = self._uplinks + self._downlinks
        if state["links"] == len(links):
            for index, times, reserved in state["used"]:
                links[index].times, links[index].reserved = list(times), list(reserved)
