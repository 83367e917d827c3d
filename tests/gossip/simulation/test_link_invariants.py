"""On seeded random clusters and topologies, synchronous jobs respect the bandwidth of every link."""

from collections import defaultdict
from functools import partial

import numpy as np
import pytest
import torch

from gosgd.gossip.runtime.job import Job
from gosgd.gossip.simulation.network import Message
from gosgd.gossip.simulation.options import SimulateConfig
from gosgd.gossip.simulation.synchronous_clock import SynchronousClock

NBYTES, STEPS = 1000, 24
SEEDS = [range(20), pytest.param(range(20, 500), marks=[pytest.mark.slow, pytest.mark.nightly])]


class RandomJob(SynchronousClock):
    """The simulated clock of rank 0, which computes the times of all workers on a random cluster.

    Attributes:
        load: for each direction of each link, the start, end and size of its transfers.
    """

    def __init__(self, seed, slowdown=1):
        self.random = random = np.random.default_rng(seed)
        nodes, self.node_size, self.cards, self.delay = random.integers([2, 1, 1, 0], [5, 5, 3, 4]).tolist()
        self.workers, self.latency = nodes * self.node_size, random.choice([0, 0.05]).item()
        self.bandwidths = random.uniform(500, 5000, nodes) / slowdown
        options = SimulateConfig(
            step_time=random.uniform(0.1, 0.5, self.workers).tolist(),
            jitter=random.choice([0, 0.7, 1.5]).item(),
            bandwidth=[f"{bandwidth}B/s" for bandwidth in self.bandwidths],
            intra_node_bandwidth="20kB/s",
            latency=self.latency,
            workers_per_node=self.node_size,
            **({"links_per_node": self.cards} if self.cards > 1 else {}),
        )
        super().__init__(options, Job(0, self.workers, 0, None, False), seed, torch.device("cpu"), 1, 1)
        self.start(None, None, [0.0])
        self.topologies = [self.random_edges() for _ in range(random.integers(1, 4))]
        self.load = defaultdict(list)

    def _broadcast_from_rank_0(self, values, group):
        self.spans = values
        return values

    def random_edges(self):
        """Return the edges of a ring or of a random directed graph, or None for an all-reduce."""
        ring = np.roll(np.eye(self.workers), 1, 0)
        sparse = (self.random.random(ring.shape) < 1 / self.workers) * (1 - np.eye(self.workers))
        sparse[0, -1] = 1
        kind = self.random.choice(3, p=[0.45, 0.45, 0.1])
        return None if kind == 2 else np.argwhere([ring + ring.T, sparse][kind]).tolist()

    def link(self, rank):
        node, gpu = divmod(rank, self.node_size)
        return ("card", node, gpu % self.cards), self.bandwidths[node] / self.cards

    def communicate(self, edges):
        if edges is None:
            self.all_reduce(NBYTES)
            nbytes = 2 * (self.workers - 1) / self.workers * NBYTES / min(self.cards, self.node_size)
            for link in set(map(self.link, range(self.workers))):
                for direction in ("up", "down"):
                    self.load[direction, link].append((*self.recorder.timeline()["send"][-1], nbytes))
            return
        self.exchange(*np.transpose(edges).tolist(), NBYTES)
        for (sender, receiver), (began, arrived) in zip(edges, self.spans, strict=True):
            for direction, rank in (("up", sender), ("down", receiver)):
                if sender // self.node_size == receiver // self.node_size:
                    self.load[direction, (rank, 20e3)].append((began, arrived, NBYTES))
                else:
                    self.load[direction, self.link(rank)].append((began, arrived - self.latency, NBYTES))

    def train(self):
        """Send one block per step, and wait for it `delay` steps later."""
        ends = []
        for step in range(STEPS):
            self.begin_step(step)
            ends.append(self.in_background(partial(self.communicate, self.topologies[step % len(self.topologies)])))
            if step >= self.delay:
                self.wait_for_background(ends[step - self.delay])
        return max(self.times())


def highest_utilization(job):
    """Return the peak link utilization over all links and time intervals, as a fraction of the bandwidth."""
    highest = 0
    for (_, (_, bandwidth)), transfers in job.load.items():
        starts, ends, sizes = np.transpose(transfers)
        nbytes = ((starts >= starts[:, None]) * sizes) @ (ends[:, None] <= ends)
        highest = max(highest, (nbytes / np.maximum(ends - starts[:, None], 1e-12)).max() / bandwidth)
    return highest


@pytest.mark.parametrize("seeds", SEEDS)
def test_no_link_exceeds_its_bandwidth_in_any_interval(seeds):
    for seed in seeds:
        job = RandomJob(seed)
        job.train()
        assert 0.3 < highest_utilization(job) < 1 + 1e-6, seed


@pytest.mark.parametrize("seeds", SEEDS)
def test_slower_links_do_not_make_a_job_faster(seeds):
    for seed in seeds:
        seconds = [RandomJob(seed, slowdown).train() for slowdown in (1, 1.05, 2)]
        assert seconds == sorted(seconds), seed


def test_a_single_exchange_takes_as_long_as_the_same_asynchronous_messages():
    for job in map(RandomJob, range(20)):
        if (edges := job.topologies[0]) is None:
            continue
        job.begin_step(0)
        ready, network, spans = job.times(), job._cluster.network(), {}
        network.send([Message((i, j), i, j, NBYTES, max(ready[i], ready[j])) for i, j in edges])
        while network.in_flight:
            spans |= {delivery.key: (delivery.began, delivery.arrived) for delivery in network.advance()}
        job.communicate(edges)
        np.testing.assert_allclose(job.spans, [spans[i, j] for i, j in edges])
