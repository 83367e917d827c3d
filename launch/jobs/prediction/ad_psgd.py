"""Traffic and step time of `p2p` with AD-PSGD, whose rate follows from the round trips of its requests."""

import heapq
import itertools
import math
import random
from collections import defaultdict
from collections.abc import Iterator, Sequence
from fractions import Fraction

import numpy as np

from gosgd.gossip.methods.p2p.options import PeerToPeerConfig
from gosgd.gossip.rules import AdPsgd
from gosgd.gossip.simulation.network import Delivery, Message
from gosgd.gossip.simulation.step_times import StepTimes
from gosgd.launch.jobs.prediction.asynchronous import job_step_s
from gosgd.launch.jobs.prediction.dry_run import DryRun, StepCost, check_rule

_MIN_MESSAGES, _MESSAGES_PER_WORKER = 1200, 16
_MIN_REMOTE_MESSAGES_PER_WORKER = 6


def ad_psgd(dry_run: DryRun, options: PeerToPeerConfig) -> StepCost:
    check_rule(options.update_rule(), AdPsgd)
    dry_run.require_bandwidth("the traffic of AD-PSGD")
    workers, nbytes = dry_run.workers, dry_run.flat.vector.nbytes
    graph = [options.neighbours(rank, workers, dry_run.run.seed) for rank in range(workers)]
    peers = [sorted(set(range(workers)) - {rank} if edges is None else edges) for rank, edges in enumerate(graph)]
    step_s = job_step_s(dry_run.mean_step_s)
    if not any(peers):
        return StepCost(0.0, step_s)
    count = max(_MIN_MESSAGES, _MESSAGES_PER_WORKER * workers)
    _, senders, receivers, _, arrivals = zip(
        *itertools.islice(_replay(dry_run, peers, options.tau), count), strict=True
    )
    steps = arrivals[-1] / step_s
    broadcast_s = dry_run.cluster.broadcast_seconds(dry_run.simulated_bytes(nbytes))
    busy_s = count / workers / steps * (broadcast_s + dry_run.message_s)
    node_bytes = dry_run.bytes_by_card(senders, receivers, nbytes).sum(1)
    border_workers = sum(any(dry_run.crosses_link(rank, peer) for peer in edges) for rank, edges in enumerate(peers))
    if sum(map(dry_run.crosses_link, senders, receivers)) < _MIN_REMOTE_MESSAGES_PER_WORKER * border_workers:
        # Fast exchanges within the nodes have used up the replay. A node sends at most one message per request.
        most_bytes = border_workers * dry_run.simulated_bytes(nbytes) / options.tau * step_s / dry_run.mean_step_s.min()
        bound = min(float(most_bytes), max(dry_run.link_bytes_per_s()) * step_s)
        return StepCost(bound, step_s + busy_s, bytes_are_upper_bound=True)
    busiest = max(node_bytes[nodes].mean() for nodes in _similar_nodes(dry_run, peers))
    return StepCost(float(busiest) / steps, step_s + busy_s)


def _similar_nodes(dry_run: DryRun, peers: Sequence[Sequence[int]]) -> list[list[int]]:
    """Group the nodes by bandwidth, speed and degrees. The maximum over single nodes would mostly measure chance."""
    cluster = dry_run.cluster
    step_times = StepTimes(dry_run.options.model_copy(update={"jitter": 0.0}), dry_run.workers, seed=0)
    groups = defaultdict(list)
    for node, ranks in itertools.groupby(range(dry_run.workers), cluster.node_index):
        workers = [(step_times.of(rank, 0), len(peers[rank])) for rank in ranks]
        groups[(cluster.bytes_per_s[node], *workers)].append(node)
    return list(groups.values())


def _replay(dry_run: DryRun, peers: Sequence[Sequence[int]], tau: float) -> Iterator[Delivery]:
    """Yield the messages of `AdPsgd` as they arrive. Only the steps after which a worker acts are visited."""
    network, generator = dry_run.cluster.network(), random.Random(0)
    nbytes = dry_run.simulated_bytes(dry_run.flat.vector.nbytes)
    step_ends = dry_run.sampled_step_s.cumsum(0).T  # these steps repeat
    sampled = step_ends.shape[1]
    period = Fraction(tau).limit_denominator(1000)
    partners: dict[int, int] = {}
    inboxes: list[list[int]] = [[] for _ in peers]
    steps_done = [0] * len(peers)
    events: list[tuple[float, int, int]] = []

    def act_after(rank: int, steps: int) -> None:
        cycles, index = divmod(steps - 1, sampled)
        heapq.heappush(events, (cycles * step_ends[rank, -1] + step_ends[rank, index], rank, steps))

    def act(rank: int, steps: int) -> None:
        steps_done[rank] = steps
        receivers = []
        for sender in inboxes[rank]:
            if sender == partners.get(rank):  # its reply, or its request that has crossed this worker's
                del partners[rank]
            else:
                receivers.append(sender)
        inboxes[rank].clear()
        if peers[rank] and rank not in partners:
            due = math.ceil(((steps - 1) // period + 1) * period)
            if due == steps:
                partners[rank] = generator.choice(peers[rank])
                receivers.append(partners[rank])
            else:
                act_after(rank, due)
        for receiver in receivers:
            read_request_s = 2 * dry_run.cluster.latency_s * dry_run.crosses_link(rank, receiver)
            network.send([Message(None, rank, receiver, nbytes, network.now + read_request_s)])

    for rank in range(len(peers)):
        act_after(rank, 1)
    while True:
        while deliveries := network.advance(events[0][0] if events else math.inf):
            yield from deliveries
            for _, sender, rank, _, arrival in deliveries:
                inboxes[rank].append(sender)
                cycles, rest_s = divmod(arrival, step_ends[rank, -1])
                finished = int(cycles) * sampled + int(np.searchsorted(step_ends[rank], rest_s))
                act_after(rank, max(finished, steps_done[rank]) + 1)
        _, rank, steps = heapq.heappop(events)
        if steps > steps_done[rank]:
            act(rank, steps)
