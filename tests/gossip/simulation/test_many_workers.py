"""Simulated jobs with far more workers than CPUs: limits, memory use, and result-preserving optimizations."""

import re

import pytest
import torch
import torch.distributed as dist
from support import commands
from support.remote_objects import answers, ask_all, in_new_process, reaped
from support.simulated_jobs import command, outcome, points, train

from gosgd.gossip.runtime import job
from gosgd.gossip.simulation.central_all_reduce import central_all_reduce
from gosgd.gossip.simulation.options import SimulateConfig
from gosgd.gossip.simulation.step_times import StepTimes
from gosgd.launch.cli.main import main
from gosgd.launch.diagnosis.patience import HANG_TIMEOUT_ENV, HangTimeouts
from gosgd.launch.jobs import memory_check
from gosgd.utils.usable_processors import CPUS, oversubscription_factor


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def check(workers, *overrides):
    return main([*command("run", "data.batch_size=1", *overrides), f"--workers={workers}", "--dry-run"])


def test_worker_count_is_limited_only_by_explicit_max_workers(capsys):
    assert check(65) == 0
    assert check(66, "run.max_workers=65") == 2
    assert "expected at most run.max_workers = 65" in capsys.readouterr().err


def large_points():
    dataset = points()
    dataset.ballast = torch.ones(100 * 10**6, dtype=torch.uint8)
    return dataset


def test_job_exceeding_memory_is_rejected_with_suggested_worker_count(capsys, monkeypatch):
    def advice(*overrides):
        assert check(256, *overrides) == 2
        return int(re.search(r"set --workers (\d+)", capsys.readouterr().err)[1])

    monkeypatch.setattr(memory_check, "available_memory", lambda: 4 * 10**9)
    with_copies_of_data = advice(f"data.name={__name__}:large_points")
    fitting = advice()
    assert with_copies_of_data < 40 < fitting
    assert (check(fitting), check(fitting + 1)) == (0, 2)


def test_the_default_hang_threshold_grows_only_on_an_overloaded_host(monkeypatch):
    monkeypatch.setenv(CPUS, "1")
    monkeypatch.delenv(HANG_TIMEOUT_ENV, raising=False)
    assert [HangTimeouts.from_environment(oversubscription_factor(workers)).seconds for workers in (2, 8, 64)] == [
        15,
        15,
        120,
    ]
    monkeypatch.setenv(HANG_TIMEOUT_ENV, "3")
    patience = HangTimeouts.from_environment(oversubscription_factor(64))
    assert (patience.seconds, patience.sample_interval_s) == (3, 0.2)


@pytest.mark.parametrize("step_time", [0.1, [0.1, 0.3] * 32, "support.simulated_jobs:taking_turns"])
def test_vectorized_step_times_match_per_worker_step_times(step_time):
    times = StepTimes(SimulateConfig(step_time=step_time, jitter=0.7), 64, seed=1)
    for step in range(250, 260):
        assert times.for_all_ranks(step).tolist() == [times.of(rank, step) for rank in range(64)]


class GlooRank:
    def __init__(self, path, rank, size):
        torch.manual_seed(rank)
        dist.init_process_group("gloo", f"file://{path}", rank=rank, world_size=size)

    def sums_agree(self, shape, dtype):
        expected = torch.rand(shape, dtype=torch.float64).mul(40).to(dtype)
        actual = expected.clone()
        dist.all_reduce(expected)
        central_all_reduce(actual, None)
        return torch.equal(actual, expected)


@pytest.mark.slow
def test_simulated_all_reduce_is_bitwise_identical_to_gloo(tmp_path):
    dtypes = torch.float32, torch.float64, torch.bfloat16, torch.float16, torch.int64, torch.uint8
    cases = [(shape, dtype) for shape in ((), (7,), (13, 77)) for dtype in dtypes]
    store = tmp_path / "store"
    with reaped([in_new_process(GlooRank, store, rank, 5, GLOO_SOCKET_IFNAME="lo") for rank in range(5)]) as ranks:
        answers(ranks)
        for case in [*cases, ((3_000_001,), torch.float32)]:
            assert all(ask_all(ranks, "sums_agree", *case)), case


def as_large_simulation(arguments):
    job._LARGE_SIMULATION_WORKERS = 1
    return commands.gosgd(arguments)


SYNCHRONOUS = {
    "ring": "{method: matrix, schedule: ring}",
    "overlap": "{method: matrix, schedule: one_peer_exponential, overlap_steps: 1}",
    "complete": "{method: matrix, schedule: complete}",
    "persyn": "{method: persyn, tau: 2}",
    "overlapped_persyn": "{method: persyn, tau: 2, overlap_steps: 2}",
    "easgd": "{method: easgd, tau: 2}",
    "fully_sync": "{method: fully_sync}",
    "unused_parameters": "{method: fully_sync, find_unused_parameters: true}",
}


@pytest.mark.slow
@pytest.mark.parametrize("method", SYNCHRONOUS)
@pytest.mark.in_ci("fully_sync")
def test_communication_optimized_for_large_simulations_gives_same_result_as_default(method, tmp_path):
    settings = f"exchange={SYNCHRONOUS[method]}", "run.workers=5"
    train("small", *settings)
    with commands.Command(tmp_path, command("large", *settings), commands.environment(), as_large_simulation) as large:
        assert large.wait() == 0, large.output(1)
    assert outcome("large") == outcome("small")


@pytest.mark.slow
@pytest.mark.nightly
def test_job_with_65_workers_survives_worker_kill(monkeypatch):
    monkeypatch.setenv("FAULT", "SIGKILL")
    result = train("run", "run.workers=65", "data.batch_size=4")
    assert [deviation["reason"][:9] for deviation in result["deviations"]] == ["worker 1 "]
    assert result["mass_total"] == 1
