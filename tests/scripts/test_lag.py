"""Rows move, and experiments run, only after one rank has lagged for longer than chance explains."""

import random
from types import SimpleNamespace

import pytest

from gosgd.trainers.user_scripts.synchronous.division import Division
from gosgd.trainers.user_scripts.synchronous.lag import Lag
from gosgd.trainers.user_scripts.synchronous.reports import Report


def steps_until_certain(times, noise, seed, limit):
    draws, lag = random.Random(seed), Lag()
    for step in range(1, limit + 1):
        seconds = [time * draws.lognormvariate(0, noise) for time in times]
        lag = lag.after(range(len(times)), seconds, max(seconds))
        if lag.is_certain:
            return step
    return None


@pytest.mark.parametrize("ranks", [2, 8])
@pytest.mark.parametrize("step_s", [0.02, 2.0])
def test_among_equal_workers_no_rank_lags(ranks, step_s):
    assert steps_until_certain(ranks * [step_s], noise=0.1, seed=0, limit=10_000) is None


@pytest.mark.parametrize(("slow_s", "latest"), [(0.15, 4), (0.04, 60)])
def test_a_slower_worker_is_found(slow_s, latest):
    assert all(steps_until_certain([0.03, slow_s], noise=0.03, seed=seed, limit=latest) for seed in range(10))


def test_steps_with_equal_parts_do_not_undo_a_split_that_has_not_been_tried():
    """The steps become slower while the lag is not certain yet."""
    division = Division(SimpleNamespace(rank=0, size=2, is_guest=False), "auto", say=print)
    for slow_s in [0.10] + 7 * [0.11]:
        division.add_reports({0: Report(0.03, slow_s, rows=16), 1: Report(slow_s, slow_s, rows=16)})
        division.begin_step([0, 1], may_move=True)
    assert division.plan.parts[1] < 10
