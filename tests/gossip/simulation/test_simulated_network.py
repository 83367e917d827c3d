"""The network model, step times and DDP's communication overlap match analytically computed values."""

import math
import statistics

import pytest
import torch

from gosgd.gossip.runtime.job import Job
from gosgd.gossip.simulation.network import Message, Network, all_reduce_seconds
from gosgd.gossip.simulation.options import SimulateConfig
from gosgd.gossip.simulation.step_times import StepTimes
from gosgd.gossip.simulation.synchronous_clock import SynchronousClock


def arrivals(network, *messages):
    """Send messages given as (sender, receiver, bytes, start time), and return their arrival times."""
    network.send([Message(key, *message) for key, message in enumerate(messages)])
    times = {}
    while network.in_flight:
        times |= {delivery.key: delivery.arrived for delivery in network.advance()}
    return [times[key] for key in range(len(messages))]


@pytest.mark.parametrize(
    ("messages", "expected"),
    [
        pytest.param([(0, 1, 100, 0), (1, 0, 100, 0)], [1, 1], id="full duplex"),
        pytest.param([(0, 1, 300, 0), (0, 2, 100, 0), (0, 1, 100, 0)], [4, 2, 5], id="shared uplink"),
        pytest.param([(0, 3, 100, 0), (1, 3, 100, 0), (2, 3, 100, 0)], [3, 3, 3], id="shared downlink"),
        pytest.param([(0, 3, 200, 0), (1, 3, 200, 1)], [3, 4], id="late start"),
        pytest.param([(0, 3, 200, 0), (1, 3, 0, 1)], [2, 1], id="empty message"),
        pytest.param([(0, 1, 100, 0.5), (0, 1, 100, 0)], [2, 1], id="sent first, but ready last"),
    ],
)
@pytest.mark.parametrize("latency", [0.0, 0.25])
def test_concurrent_messages_share_uplink_and_downlink_bandwidth(messages, expected, latency):
    assert arrivals(Network(4, 100, latency), *messages) == pytest.approx([time + latency for time in expected])


def test_ranks_share_inter_node_bandwidth_but_not_intra_node():
    network = Network(3, [100, 100, 10], 0.25, ranks_per_node=2, intra_node_bytes_per_s=1000)
    messages = (0, 2, 100, 0), (1, 3, 100, 0), (1, 0, 100, 0), (2, 4, 100, 0)
    assert arrivals(network, *messages) == pytest.approx([2.25, 2.25, 0.1, 10.25])


def test_step_time_parses_unit_suffixes():
    assert SimulateConfig(step_time="100ms").step_time == 0.1
    assert SimulateConfig(step_time=["2 s", 1]).step_time == [2, 1]


@pytest.mark.parametrize("text", ["500ns", "0.5\u03bcs", "0.5\u00b5s", "0.5\u00a0us", "0.0000005", "5e-7"])
def test_durations_accept_ordinary_spellings(text):
    options = SimulateConfig(step_time=text, latency=text)
    assert options.step_time == options.latency_s == pytest.approx(5e-7)


def test_transfer_time_equals_latency_at_infinite_bandwidth():
    assert arrivals(Network(2, math.inf, 0.5), (0, 1, 10**9, 1), (0, 1, 10**9, 1)) == [1.5, 1.5]


def test_all_reduce_time_matches_simulated_ring_all_reduce():
    network = Network(5, 100, 0.1)
    for _ in range(2 * 4):
        arrivals(network, *[(rank, (rank + 1) % 5, 1000 // 5, network.now) for rank in range(5)])
    assert all_reduce_seconds(1000, 5, 100, 0.1) == pytest.approx(network.now)


@pytest.mark.parametrize(("bandwidth", "expected"), [("4MiB/s", 3 + 0.25), ("0.25MiB/s", 2 + 2 * 4)])
def test_the_first_gradient_bucket_is_reduced_during_the_backward_pass(bandwidth, expected):
    options = SimulateConfig(step_time=3.0, bandwidth=bandwidth)
    clock = SynchronousClock(options, Job(0, 2, 0, None, False), 0, torch.device("cpu"), 1, 1)
    clock.begin_step(0)
    clock.all_reduce_gradients([torch.empty(2**18, device="meta", requires_grad=True) for _ in range(2)])
    assert clock.now() == pytest.approx(expected)


def test_jitter_is_log_normal_with_mean_one_and_follows_the_seed():
    def draw(workers, seed, rank):
        times = StepTimes(SimulateConfig(step_time=2.0, jitter=0.5), workers, seed)
        return [times.of(rank, step) for step in range(4000)]

    times = draw(2, 0, 1)
    assert statistics.fmean(times) == pytest.approx(2, rel=0.03)
    assert statistics.stdev(map(math.log, times)) == pytest.approx(0.5, rel=0.03)
    assert draw(2, 0, 0) != times != draw(2, 1, 1)
    assert draw(8, 0, 1) == times


@pytest.mark.parametrize(
    "bandwidth", ["1Gbit/s", "1 Gbps", "1000Mbit/s", "125MB/s", "1e9bit/s", "1 Gb/s", "1gbps", "1000mbit", "125MBps"]
)
def test_bandwidth_parses_bit_and_byte_units(bandwidth):
    assert SimulateConfig(step_time=1.0, bandwidth=bandwidth).bytes_per_s == 125e6
