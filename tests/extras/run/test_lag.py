"""Load balancing starts only when it pays off. The tests feed simulated step timings to `Division`."""

import random
import re
from types import SimpleNamespace

import pytest

from gosgd.extras.run.synchronous.balancing.division import Division
from gosgd.extras.run.synchronous.step.reports import StepReport

ROWS = 32


def simulate(steps, computation, loading=lambda step, rank: 0.0, noise=0.0, seed=0, setup_s=0.3, moving_s=0.0):
    """Simulate a job, and return its load-balanced steps, its total time and the `Division`.

    `computation(step)` returns each rank's time for its own whole batch. Each load-balanced step costs `moving_s`
    extra.
    """
    ranks, draws, moved, total_s = range(len(computation(0))), random.Random(seed), [], 0.0
    division = Division(SimpleNamespace(rank=0, size=len(ranks), is_extra_worker=False), "auto", log=print)
    for step in range(steps):
        division.begin_step(ranks, may_move=True)
        plan, has_moved = division.plan, bool(division.plan.transfers)
        parts = [plan.parts[rank] / plan.units if has_moved else 1 for rank in ranks]
        times = computation(step)
        seconds = [loading(step, rank) + times[rank] * parts[rank] * draws.lognormvariate(0, noise) for rank in ranks]
        step_s = max(seconds) + has_moved * moving_s
        common = StepReport(0.0, step_s, ROWS, ROWS, has_moved, setup_s=setup_s)
        division.add_reports(
            {rank: common._replace(seconds=seconds[rank], data_s=loading(step, rank)) for rank in ranks}
        )
        moved += [step] * has_moved
        total_s += step_s
    division.end_step()
    return SimpleNamespace(moved=moved, seconds=total_s, division=division)


@pytest.mark.parametrize("ranks", [2, 8])
@pytest.mark.parametrize("steps", [1500, pytest.param(100_000, marks=[pytest.mark.slow, pytest.mark.nightly])])
def test_noise_moves_no_row(ranks, steps):
    assert not simulate(steps, lambda step: ranks * [0.3], noise=0.3, setup_s=0.0).moved


@pytest.mark.slow
def test_noise_moves_no_row_before_its_size_is_known():
    assert not any(simulate(20, lambda step: [2, 2], noise=0.3, seed=seed).moved for seed in range(200))


def test_slow_loading_moves_no_row():
    assert not simulate(200, lambda step: [0.05, 0.05], loading=lambda step, rank: 0.3 * rank, noise=0.03).moved


def test_short_stalls_of_the_computation_move_no_row():
    assert not simulate(1000, lambda step: [0.05, 0.25 if step % 100 > 93 else 0.05], noise=0.03).moved


@pytest.mark.parametrize(("slow_s", "noise", "latest"), [(0.15, 0.03, 8), (0.04, 0.03, 130), (0.09, 0.3, 30)])
def test_a_slower_worker_gives_rows_away(slow_s, noise, latest):
    assert all(simulate(latest + 1, lambda step: [0.03, slow_s], noise=noise, seed=seed).moved for seed in range(10))


def test_a_worker_that_is_slow_for_good_costs_little_more_than_with_the_best_parts():
    assert simulate(1000, lambda step: [0.1, 0.3], noise=0.02).seconds < 1.05 * 1000 * 0.15


def test_rows_move_only_after_waiting_has_cost_as_much_as_the_compilations():
    assert 30 < 0.15 * simulate(300, lambda step: [0.1, 0.3], setup_s=30).moved[0] < 36


def test_a_division_that_gains_nothing_is_rarely_tried():
    assert simulate(2000, lambda step: [0.1, 0.3], moving_s=0.155, noise=0.01).seconds < 1.002 * 2000 * 0.3


def test_rows_move_only_while_a_worker_is_slow():
    job = simulate(600, lambda step: [0.1, 0.3 if 100 <= step < 300 else 0.1], noise=0.03)
    assert job.moved[0] < 130 and job.moved[-1] < 310 and not job.division.may_move_soon


@pytest.mark.slow
@pytest.mark.nightly
def test_a_comparison_with_torchrun_is_within_a_tenth_if_it_is_shown():
    def error_of(seed):
        def computation(step):
            return [0.1, 0.3 * (factor if step >= change else 1)]

        draws = random.Random(seed)
        factor, change, noise = (
            draws.choice([1, 1, 0.6, 0.85, 1.6]),
            draws.randrange(800),
            draws.choice([0.02, 0.1, 0.3]),
        )
        line = simulate(800, computation, noise=noise, seed=seed).division.plan.account.lines()[-1]
        if shown := re.search(r"would need about ([\d.]+) s", line):
            return abs(float(shown[1]) / simulate(800, computation, noise=noise, seed=seed, setup_s=1e9).seconds - 1)
        return None

    errors = [error for seed in range(60) if (error := error_of(seed)) is not None]
    assert len(errors) >= 5 and max(errors) < 0.1
