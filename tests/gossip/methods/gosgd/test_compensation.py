"""Learning-rate compensation when workers stall, fail or join, with slow messages, and in custom training loops."""

import time
from statistics import fmean
from unittest import mock

import pytest
import torch

import gosgd
from benchmarks.common import network_namespaces
from benchmarks.common.simulated_clock import simulated_job
from benchmarks.progress.constant_gradient import Case, over_a_link
from gosgd.gossip.methods import peer_exchange


def weight_and_optimizer():
    model = torch.nn.Linear(1, 1, bias=False, dtype=torch.float64)
    torch.nn.init.zeros_(model.weight)
    model.weight.grad = -torch.ones_like(model.weight)
    return model, torch.optim.SGD(model.parameters(), lr=1.0)


def speed_of_first_worker(disturb, capacity=None):
    """Return how far the weight of worker 0 moves per local step, long after `disturb` was called at step 20."""

    def train(job):
        model, optimizer = weight_and_optimizer()
        exchange = gosgd.attach(model, optimizer, job=job, rho=1.0)
        weights = []
        with exchange:
            time.sleep(3.0 if job.rank >= job.workers else 0.0)
            exchange.start()
            time.sleep(0.023 * job.rank)
            for step in range(240):
                if step == 20 and disturb(exchange):
                    return None
                time.sleep(0.1)
                optimizer.step()
                weights.append(model.weight.item())
        return (fmean(weights[-20:]) - fmean(weights[-120:-100])) / 100

    # Finished workers look for messages until the last one ends, and each look is a switch of threads.
    with mock.patch.object(peer_exchange, "_SHUTDOWN_POLL_S", 0.1):
        return simulated_job(4, train, capacity)[0]


def test_dead_workers_do_not_inflate_effective_learning_rate():
    def die(exchange):
        if exchange.job.rank >= 2:
            exchange.abandon()
        return exchange.job.rank >= 2

    assert speed_of_first_worker(die) == pytest.approx(1, abs=0.03)


@pytest.mark.slow
def test_stalled_worker_does_not_inflate_effective_learning_rate():
    def stop(exchange):
        if exchange.job.rank == 3:
            time.sleep(25)

    assert speed_of_first_worker(stop) == pytest.approx(1, abs=0.03)


@pytest.mark.slow
def test_workers_that_join_without_push_sum_mass_do_not_change_the_learning_rate():
    assert speed_of_first_worker(lambda exchange: False, capacity=7) == pytest.approx(1, abs=0.03)


def test_single_worker_learning_rate_is_not_scaled():
    model, optimizer = weight_and_optimizer()
    with gosgd.attach(model, optimizer, rho=1.0):
        for _ in range(20):
            optimizer.step()
    assert model.weight.item() == 20


def own_loop(update, **options):
    """Run a loop that calls `exchange.step()` itself, and return the move of the consensus per step."""

    def train(job):
        model, optimizer = weight_and_optimizer()
        with gosgd.build("gosgd", model, job=job, rho=3, **options) as exchange:
            exchange.start()
            time.sleep(0.023 * job.rank)
            for _ in range(200):
                time.sleep(0.1)
                update(model, optimizer)
                exchange.step()
        return model.weight.item() / 200 if exchange.holds_consensus else 0.0

    return max(simulated_job(4, train))


@pytest.mark.slow
def test_optimizer_is_auto_detected_in_custom_loop():
    assert own_loop(lambda model, optimizer: optimizer.step()) == pytest.approx(1, abs=0.045)


@pytest.mark.slow
def test_optimizer_of_unrelated_model_is_not_scaled():
    other, other_optimizer = weight_and_optimizer()

    def update(model, optimizer):
        other_optimizer.step()
        optimizer.step()

    own_loop(update)
    assert other.weight.item() == 4 * 200


@pytest.mark.slow
@pytest.mark.parametrize(("compensate", "warnings"), [(True, 4), (False, 0)])
def test_a_loop_without_an_optimizer_is_warned_once(caplog, compensate, warnings):
    assert own_loop(lambda model, optimizer: model.weight.data.add_(1), compensate=compensate) < 0.9
    assert caplog.text.count("call exchange.overlap(optimizer)") == warnings


def test_scheduler_and_state_dict_see_unscaled_learning_rate():
    def train(job):
        model, optimizer = weight_and_optimizer()
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        with gosgd.attach(model, optimizer, job=job, rho=1.0) as exchange:
            for _ in range(30):
                time.sleep(0.1 + 0.001 * job.rank)
                optimizer.step()
                scheduler.step()
            return exchange.stats()["lr_factor"], optimizer.state_dict()["param_groups"][0]["lr"]

    for factor, learning_rate in simulated_job(2, train):
        assert factor < 0.9
        assert learning_rate == 0.5**30


@pytest.mark.slow
@pytest.mark.parametrize(("timing", "rho", "blocks"), [("cpu", 1, 1), ("never-waits", "auto", 8)])
@pytest.mark.in_ci("never-waits-*")
def test_effective_learning_rate_is_preserved_on_slow_link(timing, rho, blocks):
    """Without compensation it moves about half as far. The margin is wide, because the clock is the real one."""
    pytest.importorskip("nixl", reason="nixl is not installed")
    if reason := network_namespaces.why_none():
        pytest.skip(reason)
    case = Case(timing, {"rho": rho, "blocks": blocks}, steps=400, step_s=(0.03,) * 3, elements=1 << 16)
    assert over_a_link(case, copies_per_step=0.1).move == pytest.approx(1, abs=0.15)


def test_optimizer_step_calling_super_step_counts_once():
    class Subclass(torch.optim.SGD):
        def step(self, closure=None):
            return super().step(closure)

    model, _ = weight_and_optimizer()  # torch adds the hooks to the step of a class when it makes the first instance
    optimizer = Subclass(model.parameters(), lr=1.0)
    with gosgd.attach(model, optimizer) as exchange:
        for _ in range(3):
            optimizer.step()
    assert exchange.steps == 3
