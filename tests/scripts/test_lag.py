"""Rows move, and experiments run, only after one rank has lagged for longer than chance explains."""

import random

import pytest

from gosgd.trainers.user_scripts.synchronous.lag import Lag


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
