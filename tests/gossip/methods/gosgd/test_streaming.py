"""Streamed blocks and their automatic rate, with real message queues on the simulated network in one process."""

import heapq
import itertools
import math
import random
from collections import Counter
from pathlib import Path
from statistics import fmean
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from support.in_process import InProcess, Meeting
from support.push_sum import push_sum

from gosgd.gossip.analysis.simulator import ConsensusSimConfig
from gosgd.gossip.communication.clock import Clock
from gosgd.gossip.communication.queue.mass import TOTAL_MASS
from gosgd.gossip.communication.transports.remote.remote_member import PeerClock
from gosgd.gossip.methods.gosgd.automatic_rate import AutomaticRate
from gosgd.gossip.methods.gosgd.block_stream import BlockStream
from gosgd.gossip.methods.gosgd.link_pacer import LinkPacer
from gosgd.gossip.methods.gosgd.options import GoSGDConfig
from gosgd.gossip.methods.gosgd.peer_selection import chooser
from gosgd.gossip.methods.gosgd.push_policy import ByteBudget
from gosgd.gossip.methods.gosgd.streaming import StreamingPushes
from gosgd.gossip.simulation.network import Message, Network

BLOCKS, WORKERS = 8, 4
MODEL_BYTES = 4 * BLOCKS


class Cluster(Clock):
    """Four simulated workers with one-second steps, and their shared clock. `copy_s` is the time to send the model."""

    simulated = True

    def __init__(self, rho, copy_s=1e-6, latency_s=0.0, per_node=1, peers="exponential", max_bandwidth=None, **options):
        self.network = Network(WORKERS // per_node, MODEL_BYTES / copy_s, latency_s, per_node)
        self.latency_s, self.per_node = latency_s, per_node
        self.messages, self.newest, self.masses = [], {}, []
        self.queues, self.workers, self.tuners = [], [], []
        meeting = Meeting(WORKERS, BLOCKS)
        for rank in range(WORKERS):
            transport = InProcess(meeting, rank, 1, slots=options.get("slot_limit", 3 * BLOCKS))
            transport.clock, transport.directory = self, SimpleNamespace(path=Path("job"))
            worker = push_sum(transport, TOTAL_MASS // WORKERS, **options)
            queue = worker.queue
            transport.status.become_active()
            transport.appear()
            budget = ByteBudget(max_bandwidth, MODEL_BYTES, self)
            policy = StreamingPushes(queue, 0 if rho == "auto" else rho, random.Random(rank), budget, chooser(peers))
            if rho == "auto":
                self.tuners.append(AutomaticRate(queue, LinkPacer(queue), 3, None, policy.separates_hosts, 0.1))
                policy.set_pacer(self.tuners[-1].pacer)
            self.queues.append(queue)
            worker.policy = policy
            self.workers.append(worker)
        for worker in self.workers:
            worker.discover()

    def now(self):
        return self.network.now

    def crosses_link(self, rank, other):
        return rank // self.per_node != other // self.per_node

    def send(self, key, receiver, nbytes, departure=None):
        sender, _, block = map(int, key.split()[1:])
        self.newest[key] = SimpleNamespace(sender=sender, receiver=receiver, block=block, time=self.now(), end=None)
        self.messages.append(self.newest[key])
        self.network.send([Message(key, sender, receiver, nbytes, departure or self.now())])

    def in_flight(self, key):
        return key in self.network.in_flight

    def transfer_end(self, key):
        return self.newest[key].end

    def train(self, seconds, step_s=lambda rank: 1.0):
        """Train for `seconds` of simulated time, recording only the messages of this call."""
        self.messages, self.masses, self.seconds = [], [], seconds
        end = self.now() + seconds
        turns = sorted((self.now() + step_s(rank), rank) for rank in range(WORKERS))
        while turns[0][0] <= end:
            time, rank = heapq.heappop(turns)
            while deliveries := self.network.advance(time):
                for delivery in deliveries:
                    self.newest[delivery.key].end = delivery.arrived - self.latency_s
            queue, worker, policy = self.queues[rank], self.workers[rank], self.workers[rank].policy
            worker.receive()
            step = queue.status.process_steps + 1
            queue.status.set_steps(step, step)
            policy.count_step()
            worker.step(step)
            if self.tuners and self.tuners[rank].end_step(time):
                policy.rho, policy.intra_host_rho = self.tuners[rank].rho, self.tuners[rank].intra_host_rho
            self.masses.append([WORKERS * one.mass / TOTAL_MASS for one in self.workers])
            heapq.heappush(turns, (time + step_s(rank), rank))
        return self

    def copies_per_s(self, sender, receivers=range(WORKERS)):
        return sum(one.sender == sender and one.receiver in receivers for one in self.messages) / BLOCKS / self.seconds

    def transit_s(self):
        return fmean(one.end - one.time for one in self.messages if one.end is not None)


def one_straggler(rank):
    return 5.0 if rank == 0 else 1.0


def test_blocks_leave_in_turn_and_evenly_spaced():
    messages = Cluster(1 / 24).train(48).messages
    for rank in range(WORKERS):
        sent = [(one.time, one.block) for one in messages if one.sender == rank]
        assert sent == [(3 * (turn + 1), turn % BLOCKS) for turn in range(16)]
    assert set(Counter((one.time, one.receiver) for one in messages).values()) == {1}, "no two share a receiver"
    assert {one.receiver for one in messages if (one.sender, one.block) == (0, 3)} == {1, 2}


@pytest.mark.parametrize(("rho", "expected"), [(0, 0), (0.3, 0.3), (1, 1), (1.5, 1.5), (64, 3)])
def test_a_stream_has_the_rate_rho(rho, expected):
    cluster = Cluster(rho).train(10)
    for queue in cluster.queues:
        assert queue.counters.sent + queue.counters.skipped >= 10 * expected
    assert cluster.copies_per_s(3) == pytest.approx(expected)


def test_a_straggler_sends_as_much_as_its_peers_and_hoards_no_mass():
    cluster = Cluster(0.1).train(200, one_straggler)
    assert [cluster.copies_per_s(rank) for rank in range(WORKERS)] == pytest.approx([0.1 * 3.2 / 4] * 4, rel=0.03)
    assert np.mean(cluster.masses, 0)[0] < 1.1


def test_a_paused_worker_keeps_streaming():
    cluster = Cluster(0.25)
    for _ in range(40):
        cluster.train(1, lambda rank: 1.0 if rank else math.inf)
        cluster.workers[0].idle(0)
    assert cluster.queues[0].counters.sent == cluster.queues[1].counters.sent == 8


@pytest.mark.parametrize("limit", [{"slot_limit": 3}, {"max_bandwidth": 3 * 4}])
def test_no_block_starves_if_only_some_can_be_sent(limit):
    counts = Counter(one.block for one in Cluster(1, **limit).train(32).messages if one.sender == 3)
    assert len(counts) == BLOCKS and max(counts.values()) - min(counts.values()) <= 1
    assert counts.total() <= 3 * 32 + BLOCKS


def test_a_block_reaches_all_neighbours_if_it_misses_every_second_push():
    messages = Cluster(1, max_bandwidth=MODEL_BYTES / 2).train(4).train(32).messages
    assert len({(one.block, one.receiver) for one in messages if one.sender == 0}) == 2 * BLOCKS


def test_a_worker_that_joins_is_in_phase_and_nobody_sends_a_burst():
    old, new = BlockStream(BLOCKS), BlockStream(BLOCKS)
    old.advance(1003, 1, 0, 0.125, members="three")
    old.mark_sent(2)
    for stream in (old, new):
        stream.advance(753, 1, 0, 0.125, members="four")
    assert old.due == new.due == {0: 1}


@pytest.mark.parametrize(("copy_s", "latency_s"), [(2, 0), (8, 0), (8, 2), (40, 0)])
@pytest.mark.slow
def test_the_automatic_rate_fills_a_link_without_a_queue(copy_s, latency_s):
    cluster = Cluster("auto", copy_s, latency_s).train(10 + copy_s).train(max(100, 8 * copy_s))
    assert 0.85 < cluster.copies_per_s(0) * copy_s <= 1
    assert cluster.transit_s() < 2 * max(1, copy_s / BLOCKS)


def test_the_blocks_of_a_step_arrive_in_order_although_they_go_to_different_peers():
    messages = [one for one in Cluster("auto", 2).train(20).train(40).messages if one.sender == 0 and one.end]
    assert len({one.receiver for one in messages if one.time == messages[0].time}) == 2
    assert fmean(earlier.end + 0.05 < later.end for earlier, later in itertools.pairwise(messages)) > 0.9


@pytest.mark.parametrize(("round_trip_s", "depth"), [(0, 1), (0.5, 2)])
@pytest.mark.slow
def test_transfers_overlap_only_as_much_as_slow_start_leaves_the_link_idle(round_trip_s, depth):
    """Under TCP slow start, a block of 64 initial windows needs three extra round trips, which no timestamp shows."""
    cluster = Cluster("auto", 16, latency_s=3 * round_trip_s)
    cluster.latency_s = 0.0
    for queue, tuner in zip(cluster.queues, cluster.tuners, strict=True):
        queue.transport.round_trip_s = lambda _: round_trip_s
        tuner.pacer._block_bytes = 64 * 14_600
    cluster.train(100).train(100)
    assert 0.85 < cluster.copies_per_s(0) * 16 < 1.05
    assert cluster.transit_s() < 1.2 * depth * 16 / BLOCKS


def test_the_first_transfers_do_not_flood_a_link_whose_slow_start_is_overestimated():
    cluster = Cluster("auto", 2.5)
    for queue, tuner in zip(cluster.queues, cluster.tuners, strict=True):
        queue.transport.round_trip_s = lambda _: 0.5
        tuner.pacer._block_bytes = 64 * 14_600
    assert cluster.train(20).transit_s() < 1.5


def test_a_block_is_not_copied_if_it_could_only_leave_after_the_next_step():
    cluster = Cluster("auto", 16).train(60)
    (first, *others), pacer = cluster.queues[0].peers, cluster.tuners[0].pacer
    cluster.network.now += 30
    assert pacer.allowed(others) == others
    assert pacer.schedule(first) == cluster.now()
    assert others[0] not in pacer.allowed(others)


def test_a_connection_gets_no_block_while_it_is_behind():
    cluster = Cluster("auto", 16).train(60)
    queue, pacer = cluster.queues[0], cluster.tuners[0].pacer
    peer = next(peer for peer in queue.peers if peer.pending)
    cluster.network.now += 30
    assert pacer.allowed([peer]), "by the estimate, all blocks have left"
    pacer.delivered(peer, start=60, end=cluster.now())
    assert not pacer.allowed([peer])


@pytest.mark.slow
def test_the_automatic_rate_keeps_the_links_of_stragglers_busy():
    generator = random.Random(0)
    for step_s in (one_straggler, lambda rank: generator.lognormvariate(-0.25, 0.7)):
        cluster = Cluster("auto", 8).train(20, step_s).train(80, step_s)
        assert all(0.6 < cluster.copies_per_s(rank) * 8 <= 1 for rank in range(WORKERS))
        assert cluster.transit_s() < 3


def test_a_straggler_does_not_queue_the_messages_that_it_has_missed():
    generator = random.Random(0)
    cluster = Cluster("auto", 0.4).train(40, lambda rank: generator.lognormvariate(-0.25, 0.7))
    cluster.train(60, lambda rank: generator.lognormvariate(-0.25, 0.7))
    bursts = Counter((one.sender, one.time) for one in cluster.messages)
    assert max(bursts.values()) * 0.4 / BLOCKS < 0.9, "the link needs less than a mean step for each burst"


def test_blocks_for_a_receiver_that_does_not_read_go_to_other_peers():
    cluster = Cluster("auto", 1).train(20).train(4, lambda rank: 1.0 if rank else math.inf)
    cluster.train(20, lambda rank: 1.0 if rank else math.inf)
    rates = [cluster.copies_per_s(rank) for rank in range(1, WORKERS)]
    assert min(rates) > 0.9 * max(rates)


@pytest.mark.slow
def test_the_automatic_rate_follows_a_link_that_changes():
    cluster = Cluster("auto", 4).train(20)
    for copy_s in (16, 4):
        for host in range(WORKERS):
            cluster.network.set_uplink(host, MODEL_BYTES / copy_s)
        cluster.train(80)
        assert cluster.tuners[0].rho * copy_s == pytest.approx(0.8, abs=0.2)


@pytest.mark.slow
def test_a_slow_uplink_neither_holds_back_other_hosts_nor_collects_mass():
    cluster = Cluster("auto", 2)
    cluster.network.set_uplink(0, MODEL_BYTES / 30)
    cluster.train(40).train(160)
    assert cluster.copies_per_s(1) > 5 * cluster.copies_per_s(0) > 5 * 0.8 / 30
    assert np.mean(cluster.masses, 0)[0] < 2
    assert len({one.block for one in cluster.messages if one.receiver == 0}) == BLOCKS


def test_workers_share_the_link_of_their_host_and_gossip_faster_within_it():
    cluster = Cluster("auto", 4, per_node=2).train(10).train(32)
    assert cluster.copies_per_s(0, [2]) == cluster.copies_per_s(1, [3]) == pytest.approx(0.95 / 8, rel=0.1)
    assert cluster.copies_per_s(0, [1]) > 0.8


@pytest.mark.slow
def test_the_automatic_rate_keeps_a_chosen_topology():
    cluster = Cluster("auto", 4, per_node=2, peers="ring").train(20).train(32)
    assert {(one.receiver - one.sender) % WORKERS for one in cluster.messages} == {1}
    assert [cluster.copies_per_s(rank) for rank in range(WORKERS)] == pytest.approx([0.95 / 4] * 4, rel=0.1)


@pytest.mark.parametrize(
    ("options", "bottleneck"),
    [({"max_bandwidth": MODEL_BYTES / 8}, "max_bandwidth"), ({"slot_limit": 3}, "send buffers"), ({}, "link")],
)
@pytest.mark.slow
def test_the_reported_rates_count_the_messages_of_the_last_50_steps(options, bottleneck):
    cluster = Cluster("auto", 2, per_node=2, **options).train(21).train(50)
    rate = cluster.tuners[0].rate
    assert (rate.rho, rate.inter_host_rho) == pytest.approx((cluster.copies_per_s(0), cluster.copies_per_s(0, [2, 3])))
    assert bottleneck in rate.limit.value


def test_transfer_times_exclude_the_clock_offset_and_the_latency_but_not_queueing():
    offset, latency = 1000.0, 0.05
    sender, receiver = PeerClock(), PeerClock()
    for time, queued in enumerate([0.4, 0.0, 0.3]):
        sender.observe(time + offset, receiver.offset_s, time + latency + queued)
        receiver.observe(time, sender.offset_s, time + offset + latency + queued)
    assert receiver.transfer_end(3.0 + 3 * latency + 0.2 + offset) == pytest.approx(3.2, abs=1e-3)
    assert receiver.transfer_end(3.0 + latency + 0.2 + offset, is_eager=True) == pytest.approx(3.2, abs=1e-3)


@pytest.mark.parametrize(
    ("options", "parameters", "between_hosts", "expected"),
    [
        ({}, 25e6, True, 8),
        ({}, 1e6, True, 1),
        ({"rho": "auto"}, 1e6, False, 1),
        ({"rho": "auto"}, 1e6, True, 16),
        ({"rho": "auto"}, 1e9, True, 32),
        ({"rho": "auto", "compress": "modulo"}, 1e6, True, 8),
        ({"rho": "auto", "blocks": 2}, 1e9, True, 2),
        ({"rho": "auto", "peers": "uniform"}, 1e9, True, 8),
    ],
)
def test_real_and_simulated_models_get_the_same_blocks(options, parameters, between_hosts, expected):
    for dimension, model_size in [(int(parameters), None), (640, 4 * parameters), (10**7, 4 * parameters)]:
        resolved = GoSGDConfig(**options).for_model(torch.empty(dimension, device="meta"), model_size, between_hosts)
        assert resolved.blocks_of(dimension) == expected


def test_the_consensus_simulation_of_a_stream_equals_a_plain_loop():
    settings = ConsensusSimConfig(WORKERS, 4, 20, delivery="queued", dtype=np.float64)
    simulation = GoSGDConfig(rho=0.25, blocks=4).simulation(settings)
    expected = np.zeros((WORKERS, 4))
    for step, (push, block) in enumerate(itertools.product(range(5), range(4))):
        updates = np.random.default_rng(step).normal(size=expected.shape)
        simulation.step(step, updates[None])
        expected += updates
        np.testing.assert_allclose(simulation.weights[0], expected, atol=1e-12)
        expected[:, block] = (expected[:, block] + np.roll(expected[:, block], 2 ** ((push + block) % 2))) / 2
    assert simulation.sent == 0.25 * 20 * WORKERS
