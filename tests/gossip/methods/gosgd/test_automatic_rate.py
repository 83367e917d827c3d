"""`rho: auto` with real queues and injected timings: optimal rate, agreement, bandwidth and memory limits."""

import math
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from support.in_process import InProcess, Meeting
from support.push_sum import push_sum

import gosgd
from benchmarks.common.worker_threads import pass_time, run_workers, start
from gosgd.gossip.communication.queue import device_timer
from gosgd.gossip.communication.queue.copy_backends import CopyBackend
from gosgd.gossip.communication.queue.device_timer import DeviceTimer, Operation
from gosgd.gossip.communication.queue.mass import TOTAL_MASS
from gosgd.gossip.methods.gosgd.automatic_rate import AutomaticRate, RateBottleneck, best_rho
from gosgd.gossip.methods.gosgd.link_pacer import LinkPacer
from gosgd.gossip.methods.gosgd.options import GoSGDConfig


class OnHost(InProcess):
    """An in-process transport in which `hosts` gives the host of each rank."""

    hosts = ()

    def same_host(self, one, other):
        return self.hosts[one.rank] == self.hosts[other.rank]


class Worker:
    def __init__(self, meeting, rank, hosts, slots=4, device=None, **options):
        self.transport = OnHost(meeting, rank, 1, slots=slots)
        self.transport.hosts = hosts
        self.algorithm = push_sum(self.transport, TOTAL_MASS // len(hosts), **options)
        self.queue = self.algorithm.queue
        self.transport.status.become_active()
        self.transport.appear()
        self.pacer = LinkPacer(self.queue)
        self.automatic = AutomaticRate(self.queue, self.pacer, highest=64, device=device)
        self.now = 0.0

    def steps(self, count, step_s, message_s):
        """Take `count` steps, each of which sends one message and merges one."""
        for _ in range(count):
            self.queue.counters.sent += 1
            self.queue.counters.received += 1
            self.pacer.blocks_sent += 1
            self.pacer.remote_blocks_sent += any(map(self.pacer.is_remote, self.queue.peers))
            self.automatic.meter.add_exchange_time(message_s)
            self.now += step_s + message_s
            self.automatic.end_step(self.now)

    def peer(self, rank):
        return next(peer for peer in self.queue.peers if peer.member.rank == rank)


def job(hosts, **options):
    meeting = Meeting(len(hosts))
    workers = [Worker(meeting, rank, hosts, **options) for rank in range(len(hosts))]
    for worker in workers:
        worker.algorithm.discover()
    return workers


def train(workers, step_times, message_s, steps=24):
    for _ in range(steps // 4):
        for worker, step_s in zip(workers, step_times, strict=True):
            worker.steps(4, step_s, message_s)


@pytest.mark.parametrize("cost", [0.001, 0.02, 0.5, 10.0])
def test_chosen_message_rate_minimizes_modeled_training_time(cost):
    rates = [10 ** (exponent / 100) for exponent in range(-300, 300)]
    best = min(rates, key=lambda rho: (1 + 0.1 / rho) * (1 + rho * cost))
    assert best_rho([1.0], [cost]) == pytest.approx(best, rel=0.02)


def test_workers_of_different_speed_choose_same_message_rate():
    workers = job([0] * 4)
    train(workers, [0.01, 0.01, 0.02, 0.05], message_s=0.002)
    step_s = 4 / (100 + 100 + 50 + 20)
    assert [worker.automatic.rho for worker in workers] == pytest.approx([math.sqrt(0.1 * step_s / 0.002)] * 4)
    assert workers[0].automatic.rate.describe() == (
        "rho auto: 1 messages per step, limited by the cost of a message; a step takes 14.8 ms, a message costs 2 ms"
    )


def test_message_rate_is_capped_at_peer_count_when_messages_are_cheap():
    workers = job([0] * 4)
    train(workers, [1.0] * 4, message_s=0.001)
    assert workers[0].automatic.rho == 3
    assert workers[0].automatic.rate.limit is RateBottleneck.PEERS


def test_message_rate_adapts_to_sustained_slowdown_but_ignores_one_pause():
    workers = job([0] * 4)
    train(workers, [0.01] * 4, message_s=0.004)
    assert workers[0].automatic.rho == pytest.approx(0.5)
    workers[0].steps(1, step_s=60.0, message_s=0.004)
    workers[0].steps(1, step_s=0.01, message_s=3.0)
    train(workers, [0.01] * 4, message_s=0.004, steps=4)
    assert workers[0].automatic.rho == pytest.approx(0.5)
    train(workers, [0.16] * 4, message_s=0.004)
    assert workers[0].automatic.rho == pytest.approx(2.0)


def test_gpu_time_of_messages_is_measured_separately_from_step_time_and_sets_the_rate(monkeypatch):
    """A step's kernels take 100 ms. Each of 8 blocks takes 0.5 ms to write, on a side stream, and 2 ms to merge."""

    def event_after(seconds):
        def synchronize():
            worker.now += seconds

        return SimpleNamespace(synchronize=synchronize)

    timer = DeviceTimer(SimpleNamespace(record=lambda: event_after(max(0, began + 0.1 - worker.now))), blocks=8)
    worker, *_ = job([0] * 4, device=timer)
    monkeypatch.setattr(device_timer, "time", SimpleNamespace(perf_counter=lambda: worker.now))
    steps_with_sync = []
    for step in range(24):
        began = worker.now
        for operation, seconds in [(Operation.WRITE, 0.0005), (Operation.MERGE, 0.002)] * 8:
            timer.run(operation, partial(event_after, seconds))
        if worker.now > began:
            steps_with_sync.append(step)
        worker.automatic.meter.add_exchange_time(worker.now - began)
        worker.now = max(worker.now, began + 0.1 + 8 * 0.002)
        worker.steps(1, step_s=0, message_s=0)
        if (rate := worker.automatic.rate).step_s:
            assert (rate.step_s, rate.message_s) == pytest.approx((0.1, 0.02))
    assert worker.automatic.rho == pytest.approx(math.sqrt(0.1 * 0.1 / 0.02))
    assert steps_with_sync == [0, 4, 20], "each measurement leaves the GPU idle"


def test_reported_message_rate_matches_achieved_rate_when_pending_gpu_copies_skip_pushes():
    worker, *_ = job([0] * 4, device=DeviceTimer(CopyBackend(), blocks=1))
    for _ in range(80):
        worker.queue.counters.skipped_unread += 2
        worker.steps(1, step_s=1.0, message_s=0.001)
    assert worker.automatic.rho == 3 and worker.automatic.has_settled
    assert "1 messages per step, limited by the delay of a message between GPUs" in worker.automatic.rate.describe()


@pytest.mark.slow
def test_auto_message_rate_uses_over_70_percent_of_slow_link_bandwidth():
    size = 8 * 4096
    bytes_per_s = 0.04 * 4 * size

    def train(job):
        model = torch.nn.ParameterList([torch.zeros(size)])
        exchange = gosgd.build("gosgd", model, job=job, rho="auto", blocks=8, compensate=False)
        start(exchange)
        for _ in range(500):
            pass_time(exchange)
            exchange.step()
        sent_bytes = exchange.stats()["sent_bytes"]
        exchange.abandon()
        return sent_bytes / (500 * bytes_per_s)

    for utilization in run_workers(4, train, bandwidth=f"{bytes_per_s}B/s"):
        assert 0.7 < utilization < 1.05


def test_message_rate_tuning_does_not_finish_until_bandwidth_is_measured():
    workers = job([0, 1])
    train(workers, [1.0] * 2, message_s=0.001, steps=72)
    assert not workers[0].automatic.has_settled
    workers[0].pacer.sent(workers[0].peer(1))
    workers[0].pacer.delivered(workers[0].peer(1), start=1.0, end=5.0)
    train(workers, [1.0] * 2, message_s=0.001, steps=56)
    assert workers[0].automatic.has_settled
    assert workers[0].automatic.rho == pytest.approx(0.95 / 4, rel=0.01)
    assert "to other hosts), limited by the link between the hosts" in workers[0].automatic.rate.describe()


def test_send_buffer_pool_exceeds_its_limit_only_when_a_peer_stops_reading():
    sender, *_ = job([0] * 3, slots=1, slot_limit=1)
    assert sender.algorithm.push(sender.peer(1), 1000, step=1)
    assert not sender.algorithm.push(sender.peer(2), 1000, step=3)
    assert sender.transport.slots() == 1
    assert not sender.algorithm.push(sender.peer(2), 1000, step=4)
    assert sender.algorithm.push(sender.peer(2), 1000, step=5)
    assert sender.transport.slots() == 2


@pytest.mark.parametrize("dimension", [100_000_000, 7_000_000_000])
def test_message_buffers_of_large_model_use_as_much_memory_as_the_weights(dimension):
    options = GoSGDConfig(rho="auto")
    assert options.copies(dimension) == 1
    slots, buffers = options.slots_between_hosts(dimension), options.receive_buffers(dimension, workers=64)
    assert slots + buffers == options.blocks_of(dimension)


def test_the_rate_is_not_logged_while_the_only_peer_is_down():
    survivor, victim = job([0, 0])
    victim.transport.close()
    survivor.algorithm.remove_dead()
    train([survivor], [1.0], message_s=0.001)
    assert not survivor.automatic.has_settled
