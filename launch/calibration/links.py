"""Measures the bandwidth and the latency between nodes, and between the workers of a node."""

import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import torch
import torch.distributed as dist

from gosgd.launch.calibration.peers import Peers

_MAX_PARTNERS = 5
_PINGS = 9
_REPEATS = 3
_FIRST_BYTES, _MAX_BYTES = 1 << 14, 1 << 26
_TRANSFER_S, _TRANSFER_ROUND_TRIPS = 0.5, 20
"""A timed transfer lasts at least this long, so that TCP's slow start and a shaper's burst hardly matter."""
_TRIAL_FRACTION = 0.2


class LinkSpeed(NamedTuple):
    bytes_per_s: float
    latency_s: float


class _Route(NamedTuple):
    """Workers that send at the same time over one link, each to the receiver with the same index."""

    senders: Sequence[int]
    receivers: Sequence[int]


class LinkMeter:
    """Times downloads: a receiver asks for some bytes, and waits for them. All workers must make the same calls."""

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self._buffer = torch.zeros(_MAX_BYTES, dtype=torch.uint8, device=peers.device)

    def between_nodes(self) -> list[LinkSpeed]:
        """Return each node's link. A pair is as fast as its slower node, so a node's fastest pair counts."""
        nodes = self._peers.nodes
        links: list[list[LinkSpeed]] = [[] for _ in nodes]
        for pairs in _pairings(len(nodes)):
            forth = self._measure([_Route(nodes[first], nodes[second]) for first, second in pairs])
            back = self._measure([_Route(nodes[second], nodes[first]) for first, second in pairs])
            for pair, *directions in zip(pairs, forth, back, strict=True):
                for node in pair:
                    links[node].append(min(directions))
        return [LinkSpeed(max(own).bytes_per_s, statistics.fmean(link.latency_s for link in own)) for own in links]

    def within_nodes(self) -> LinkSpeed:
        """Return the median over the nodes, for their first two workers."""
        links = self._measure([_Route(ranks[:1], ranks[1:2]) for ranks in self._peers.nodes])
        return LinkSpeed(*map(statistics.median, zip(*links, strict=True)))

    def _measure(self, routes: Sequence[_Route]) -> list[LinkSpeed]:
        round_trips = self._run(routes, lambda peer: statistics.median(self._download(peer, 1) for _ in range(_PINGS)))
        round_trip_s = round_trips[self._peers.rank]
        sizes = self._run(routes, lambda peer: self._choose_size(peer, round_trip_s))
        nbytes = int(sizes[self._peers.rank])
        repeats = [self._run(routes, lambda peer: self._download(peer, nbytes)) for _ in range(_REPEATS)]
        links = []
        for _, receivers in routes:
            shortest_trip_s = min(round_trips[rank] for rank in receivers)
            seconds = statistics.median(max(times[rank] for rank in receivers) for times in repeats)
            seconds = max(seconds - shortest_trip_s, seconds / 2)  # on a busy host, a ping can take just as long
            links.append(LinkSpeed(sum(sizes[rank] for rank in receivers) / seconds, shortest_trip_s / 2))
        return links

    def _choose_size(self, peer: int, round_trip_s: float) -> int:
        target_s = max(_TRANSFER_S, _TRANSFER_ROUND_TRIPS * round_trip_s)
        nbytes = _FIRST_BYTES
        while nbytes < _MAX_BYTES:
            # The first transfer may profit from a burst, or be held up by chance.
            seconds = self._download(peer, nbytes)
            if seconds > _TRIAL_FRACTION * target_s:
                seconds = self._download(peer, nbytes)
            if seconds > _TRIAL_FRACTION * target_s:
                return min(_MAX_BYTES, max(_FIRST_BYTES, round(nbytes * target_s / seconds)))
            nbytes *= 2
        return _MAX_BYTES

    def _run(self, routes: Sequence[_Route], receive: Callable[[int], float]) -> list[float]:
        """Call `receive` with the sender's rank in each receiver, and return the results by rank."""
        result = 0.0
        for route in routes:
            for sender, receiver in zip(*route, strict=True):
                if self._peers.rank == receiver:
                    result = receive(sender)
                    self._request(sender, 0)
                elif self._peers.rank == sender:
                    self._serve(receiver)
        return self._peers.gather(result)

    def _request(self, peer: int, nbytes: int) -> None:
        dist.send(torch.tensor([nbytes], device=self._peers.device), group=self._peers.group, group_dst=peer)

    def _download(self, peer: int, nbytes: int) -> float:
        start_time = time.perf_counter()
        self._request(peer, nbytes)
        dist.recv(self._buffer[:nbytes], group=self._peers.group, group_src=peer)
        self._buffer[0].item()  # waits for a GPU
        return time.perf_counter() - start_time

    def _serve(self, peer: int) -> None:
        request = torch.zeros(1, dtype=torch.int64, device=self._peers.device)
        while True:
            dist.recv(request, group=self._peers.group, group_src=peer)
            if not (nbytes := int(request)):
                return
            dist.send(self._buffer[:nbytes], group=self._peers.group, group_dst=peer)


def _pairings(nodes: int) -> Iterator[list[tuple[int, int]]]:
    """Yield the first rounds of a round-robin tournament, in each of which a node has at most one partner."""
    seats = list(range(nodes + nodes % 2))
    for _ in range(min(len(seats) - 1, _MAX_PARTNERS)):
        pairs = zip(seats[: len(seats) // 2], reversed(seats), strict=False)
        yield [pair for pair in pairs if max(pair) < nodes]
        seats.insert(1, seats.pop())
