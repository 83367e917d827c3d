"""Gossip on a simulated GPU whose kernels and copies take time. The clock is simulated, too."""

import math
import time
from functools import cache

import pytest
import torch

import gosgd
from benchmarks.common.simulated_clock import simulated_job
from benchmarks.common.simulated_gpu import BUSES, SimulatedGpu
from benchmarks.progress.constant_gradient import Case, on_simulated_devices
from benchmarks.progress.timings import CPU, TIMINGS, never_waits

GPU_TIMINGS = [timing for timing in TIMINGS if timing != CPU]
LARGE = 500e6
"""Bytes of GPT-2 in float32. A merge over PCIe takes a fifth of a step."""


@cache
def run(timing, rho, blocks=1, bus="pcie", simulated_bytes=100e6):
    options = {"rho": rho, "blocks": blocks}
    return on_simulated_devices(Case(timing, options, steps=120, bus=bus, simulated_bytes=simulated_bytes))


@pytest.mark.slow
@pytest.mark.parametrize("blocks", [1, 8])
@pytest.mark.parametrize("rho", [0.1, 1, "auto"])
@pytest.mark.parametrize("timing", TIMINGS)
@pytest.mark.in_ci("*-auto-1", "never-waits-0.1-8")
def test_effective_learning_rate_matches_ddp(timing, rho, blocks):
    assert run(timing, rho, blocks).move == pytest.approx(1, abs=0.045)


@pytest.mark.slow
@pytest.mark.parametrize(("timing", "low", "high"), [(CPU, 1.4, 1.7), ("never-waits", 0.7, 0.9)])
def test_effective_learning_rate_depends_on_gpu_timing_without_lr_compensation(timing, low, high):
    assert low < on_simulated_devices(Case(timing, {"rho": 3, "compensate": False}, steps=60)).move < high


@pytest.mark.slow
@pytest.mark.parametrize("timing", [CPU, "never-waits"])
@pytest.mark.parametrize("peers", ["exponential", "uniform"])
def test_effective_learning_rate_matches_ddp_with_unequal_speeds(timing, peers):
    case = Case(timing, {"rho": 1, "peers": peers}, steps=150, step_s=(0.1, 0.1, 0.2, 0.5))
    assert on_simulated_devices(case).move == pytest.approx(1, abs=0.045)


@pytest.mark.slow
@pytest.mark.parametrize("bus", BUSES)
@pytest.mark.parametrize("timing", GPU_TIMINGS)
@pytest.mark.in_ci("*-pcie")
def test_the_exchange_does_not_leave_the_gpu_idle(timing, bus):
    assert run(timing, "auto", 8, bus).idle < 0.01


@pytest.mark.slow
@pytest.mark.parametrize("timing", GPU_TIMINGS)
def test_few_pushes_are_skipped_when_cpu_runs_ahead_of_gpu(timing):
    assert run(timing, 1).messages > 0.75


@pytest.mark.parametrize(("rho", "slots"), [(0.1, 4), (1, 16), ("auto", 16)])
@pytest.mark.slow
def test_buffer_pool_does_not_grow_for_pending_gpu_copies(rho, slots):
    assert [worker.slots for worker in run("never-waits", rho, 8).workers] == [slots] * 4


@pytest.mark.slow
@pytest.mark.parametrize(("bus", "message_s"), [("nvlink", 0.0025), ("pcie", 0.0205), ("host", 0.0405)])
def test_message_rate_tuning_measures_message_time_separately_from_step_time(bus, message_s):
    for worker in run("never-waits", "auto", 8, bus, LARGE).workers:
        assert worker.message_s == pytest.approx(message_s, rel=0.1)
        assert worker.step_s == pytest.approx(0.1, rel=0.05)


def test_slow_pcie_transfers_lower_auto_tuned_message_rate():
    result = run("never-waits", "auto", 8, "pcie", LARGE)
    assert result.workers[0].stats["rho"] == pytest.approx(math.sqrt(0.1 * 0.1 / 0.0205), rel=0.2)


def test_reported_message_rate_matches_achieved_rate():
    result = run("never-waits", "auto", 1, "nvlink")
    assert [worker.stats["rho"] for worker in result.workers] == pytest.approx([result.messages] * 4, rel=0.15)
    assert "limited by the delay of a message between GPUs" in result.workers[0].lines[0]


def test_divergence_on_gpu_is_detected_within_two_steps():
    def train(job):
        model = torch.nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        gpu = SimulatedGpu()
        with gpu.in_use():
            exchange = gosgd.attach(model, optimizer, job=job, rho=0.0)
        exchange.publish_regularly(False)  # a publication waits for the GPU and examines the weights
        with exchange:
            for step in range(1, 31):
                model(torch.ones(4)).sum().backward()
                if (job.rank, step) == (1, 5):
                    model.weight.grad.fill_(math.nan)
                never_waits(gpu, 0.1)
                optimizer.step()
                optimizer.zero_grad()
                if exchange.stats()["recoveries"]:
                    return step
        return None

    healthy, diverged = simulated_job(2, train)
    assert healthy is None
    assert 10 < diverged <= 12


@pytest.mark.nightly
@pytest.mark.slow
def test_final_loss_on_busy_gpu_matches_cpu():
    """The labels come from a fixed network. Without compensation, the loss on the GPU is far higher."""
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(4096, 16, generator=generator)
    targets = (inputs @ torch.randn(16, 8, generator=generator)).tanh() @ torch.randn(8, 1, generator=generator)

    def final_loss(timing, **options):
        def train(job):
            torch.manual_seed(0)
            model = torch.nn.Sequential(torch.nn.Linear(16, 32), torch.nn.Tanh(), torch.nn.Linear(32, 1))
            optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
            batches = torch.Generator().manual_seed(job.rank)
            gpu = SimulatedGpu()
            with gpu.in_use(timing != CPU):
                exchange = gosgd.attach(model, optimizer, job=job, rho=3, **options)
            with exchange:
                exchange.start()
                time.sleep(0.023 * job.rank)
                while exchange.job_step < 160:
                    rows = torch.randint(len(inputs), (64,), generator=batches)
                    optimizer.zero_grad()
                    (model(inputs[rows]) - targets[rows]).square().mean().backward()
                    TIMINGS[timing](gpu, 0.1)
                    optimizer.step()
            return (model(inputs) - targets).square().mean().item() if exchange.holds_consensus else 0.0

        return max(simulated_job(4, train))

    on_cpu = final_loss(CPU)
    assert final_loss("never-waits") == pytest.approx(on_cpu, rel=0.1)
    assert final_loss("never-waits", compensate=False) > 1.2 * final_loss(CPU, compensate=False)
