"""Asynchronous methods when each GPU lags one step behind its host. The tests control when kernels complete."""

import contextlib
import json
import math
import time

import pytest
import torch
from support.gpus import blocked
from support.remote_objects import until
from support.workers import Team

import gosgd
from benchmarks.progress import __main__ as progress
from gosgd.gossip.weights.divergence import NORM_CHECK_INTERVAL, DivergenceMonitor
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.sharded_replicas import Shard

pytestmark = pytest.mark.gpu(devices=3, only="stand-in")

SIZE = 8 * 4096


class BusyWorker:
    """A worker with a gradient of -1 and a learning rate of 1, so under DDP each step would add 1 to each weight."""

    def __init__(self, method, rank, options):
        torch.cuda.set_device(rank % 3)
        self.model = torch.nn.ParameterList([torch.zeros(SIZE, device="cuda")])
        self.model[0].grad = -torch.ones_like(self.model[0])
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1.0)
        self.exchange = gosgd.attach(self.model, self.optimizer, method=method, **options)
        self.exchange.snapshots.publish_regularly(False)  # publishing would wait for the GPU and inspect the weights
        self.exchange.start()
        self.stream = torch.accelerator.current_stream()
        self.backward_pass = contextlib.ExitStack()

    def step(self):
        """Let the previous step complete, and take one whose backward pass is still running when this returns."""
        self.backward_pass.close()
        torch.cuda.synchronize()
        self.backward_pass.enter_context(blocked(self.stream))
        self.optimizer.step()
        assert not self.stream.query(), "the host has waited for the current step, which leaves the GPU idle"

    def run_ahead(self, steps, kernels_s):
        """Take steps as fast as the exchange allows. Return the largest number of steps pending on the GPU at once."""
        events, incomplete = [], []
        for _ in range(steps):
            torch.cuda._sleep(int(1e9 * kernels_s))
            events.append(self.stream.record_event())
            self.optimizer.step()
            incomplete.append(sum(not event.query() for event in events))
        return max(incomplete)

    def slow_down_merges(self, seconds):
        backend = self.exchange._copier.backend
        fetch = backend.fetch

        def fetch_over_slow_bus(slot):
            torch.cuda._sleep(int(1e9 * seconds))
            return fetch(slot)

        backend.fetch = fetch_over_slow_bus

    def diverge(self):
        self.model[0].data[5::4096].fill_(math.nan)

    def stats(self):
        self.backward_pass.close()
        status, slots = self.exchange.status, self.exchange.transport.slots()
        return self.exchange.stats() | {"slots": slots, "message_s": status.message_s}

    def close(self):
        self.backward_pass.close()
        return self.model[0].mean().item() if self.exchange.close() else None


@pytest.fixture
def start():
    with contextlib.ExitStack() as stack:

        def start_team(method, workers=3, **options):
            team = Team(method, workers, options, worker=BusyWorker)
            stack.callback(team.end)
            return team

        yield start_team


class LargeWorker:
    """A worker with 16 MiB of weights and four 2 MiB message buffers. It uses Adam and `activations` MiB per step."""

    def __init__(self, method, rank, options, activations):
        torch.cuda.set_device(rank)
        self.model = torch.nn.ParameterList([torch.zeros(1 << 19, device="cuda") for _ in range(8)])
        self.optimizer = torch.optim.Adam(self.model.parameters(), foreach=False)
        self.exchange = gosgd.attach(self.model, self.optimizer, method=method, **options)
        self.exchange.snapshots.publish_regularly(False)
        self.exchange.start()
        self.activations = activations

    def step(self):
        activations = torch.empty(self.activations << 20, dtype=torch.uint8, device="cuda")
        for parameter in self.model:
            parameter.grad = torch.ones_like(parameter)
        del activations
        self.optimizer.step()
        self.optimizer.zero_grad()
        torch.cuda.synchronize()

    def answer(self):
        self.exchange.answer()
        torch.cuda.synchronize()

    def close(self):
        return self.exchange.close()

    def memory(self):
        free, total = torch.cuda.mem_get_info()
        return (
            self.exchange.transport.slots(),
            self.exchange.transport.describe_slots(self.exchange.flat.vector.device),
            total - free,
        )


@pytest.mark.slow
@pytest.mark.parametrize(("activations", "slots"), [(28, 4), (35, 2)])
def test_buffers_leave_room_for_training_and_a_busy_peer_adds_none(monkeypatch, request, activations, slots):
    monkeypatch.setenv("STANDIN_MIB", "112")
    team = Team("gosgd", 3, {"blocks": 8}, worker=LargeWorker, activations=activations)
    request.addfinalizer(team.end)
    take_turns(team, 6)
    before = team.ask("memory")
    assert [memory[:2] for memory in before] == [(slots, "GPU memory (verified)")] * 3
    for _ in range(15):
        for worker in team.workers[1:]:
            worker.ask("step")
    for (slots_after, _, used_after), (_, _, used) in zip(team.ask("memory"), before, strict=True):
        assert slots_after == slots and used_after < used + (2 << 20)


@pytest.mark.nightly
def test_workers_join_and_leave_before_the_peak_memory_is_known(monkeypatch, request):
    monkeypatch.setenv("STANDIN_MIB", "112")
    team = Team("gosgd", 2, {"blocks": 8}, capacity=3, worker=LargeWorker, activations=0)
    request.addfinalizer(team.end)
    assert [memory[0] for memory in team.ask("memory")] == [0, 0]
    joiner = team.run(2)
    until(lambda: team.ask("answer") and joiner.answered())
    joiner.answer()
    team.workers.append(joiner)
    assert sorted(team.ask("close")) == [False, False, True]


def take_turns(team, steps, slowdowns=None):
    for step in range(steps):
        for worker, slowdown in zip(team.workers, slowdowns or [1] * team.size, strict=True):
            if step % slowdown == 0:
                worker.ask("step")


def final_weight(team):
    (weight,) = [weight for weight in team.ask("close") if weight is not None]
    return weight


@pytest.mark.parametrize(("rho", "blocks"), [(0.1, 8), (2, 1)])
def test_effective_learning_rate_matches_ddp(start, rho, blocks):
    team = start("gosgd", rho=rho, blocks=blocks)
    take_turns(team, 120)
    assert final_weight(team) / 120 == pytest.approx(1, abs=0.045)


def test_effective_learning_rate_is_too_low_without_compensation(start):
    team = start("gosgd", rho=2, compensate=False)
    take_turns(team, 60)
    assert final_weight(team) / 60 < 0.9


def test_few_pushes_are_skipped_when_cpu_runs_ahead_of_gpu(start):
    team = start("gosgd", workers=4, rho=1)
    take_turns(team, 60)
    assert sum(stats["sent"] for stats in team.ask("stats")) > 0.75 * 4 * 60


def test_buffer_pool_does_not_grow_for_pending_gpu_copies(start):
    team = start("gosgd", workers=4, rho=1, slots=2)
    take_turns(team, 20)
    assert [stats["slots"] for stats in team.ask("stats")] == [2] * 4


def test_host_is_at_most_one_step_ahead_of_gpu(start):
    assert max(start("gosgd", workers=2, rho=1).ask("run_ahead", 6, 0.05)) <= 1


def test_automatic_rate_measures_gpu_time_of_merges(start):
    team = start("gosgd", workers=2, rho="auto")
    team.ask("slow_down_merges", 0.05)
    for _ in range(12):
        team.ask("run_ahead", 1, 0.001)
    assert all(stats["message_s"] >= 0.05 for stats in team.ask("stats"))


def test_diloco_waits_for_previous_step_so_that_its_period_follows_gpu_time(stand_in_log):
    with gosgd.build("async_diloco", torch.nn.Linear(4, 1, device="cuda")) as exchange:
        exchange.snapshots.publish_regularly(False)
        exchange.start()
        for _ in range(3):
            exchange.step()
        stand_in_log.clear()
        stream = torch.accelerator.current_stream()
        with blocked(stream):
            exchange.step()
            assert not stream.query()
        assert ["copy_backends" in sync.callers for sync in stand_in_log.events("sync")] == [True]


def test_diloco_averages_all_updates_of_workers_with_unequal_speeds(start):
    team = start("async_diloco", period=6)
    take_turns(team, 40, slowdowns=(1, 2, 5))
    assert final_weight(team) == pytest.approx((40 + 20 + 8) / 3, rel=1e-3)


def test_diloco_does_not_send_nan_weights(start):
    team = start("async_diloco", workers=2, period=4, outer_momentum=0.5)
    team.ask("run_ahead", 12, 0.01)
    team.workers[1].ask("diverge")
    team.ask("run_ahead", 20, 0.01)
    assert [stats["recoveries"] for stats in team.ask("stats")] == [0, 1]
    assert math.isfinite(final_weight(team))


def test_divergence_is_detected_without_waiting_as_soon_as_gpu_has_computed_the_norm():
    flat = FlatParameters(torch.nn.Linear(4, 1, device="cuda"))
    monitor = DivergenceMonitor(flat, Shard())
    flat.vector.fill_(math.nan)
    with blocked(torch.accelerator.current_stream()):
        assert not monitor.after_step(NORM_CHECK_INTERVAL)
        assert not monitor.after_step(NORM_CHECK_INTERVAL + 1)
    torch.cuda.synchronize()
    assert monitor.after_step(NORM_CHECK_INTERVAL + 2)


@pytest.mark.nightly
def test_progress_benchmark_runs_with_every_timing(tmp_path):
    progress.main(["--quick", "--device", "cuda", "--step", "0.03", "--json", str(tmp_path / "out.json")])
    results = json.loads((tmp_path / "out.json").read_text())["results"]
    assert [result["move"] for result in results] == pytest.approx([1] * 4, abs=0.1)


def test_busy_gpu_method_of_progress_benchmark_delays_forward_pass():
    model = torch.nn.Linear(4, 1, device="cuda")
    with gosgd.build("benchmarks.progress.busy_gpu:GossipOnBusyGpu", model, kernels_s=0.2):
        began = time.monotonic()
        model(torch.ones(4, device="cuda")).item()
        assert time.monotonic() - began > 0.1
