"""Splitting the global batch among workers whose step times are simulated with seeded noise."""

import copy
import json
import math
import random
from itertools import accumulate, chain, pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gosgd.gossip.methods.balanced_sync.split import (
    Split,
    SplitState,
    divide,
    split_into_micro_batches,
    uncovered_ranges,
)

SEEDS = range(10)


class Job:
    """Simulated workers whose micro-batch takes `cost` x (`overhead` + sample count), times log-normal noise."""

    def __init__(self, costs, samples=256, noise=0.0, seed=0, overhead=0, largest_pass=None, smallest=1):
        self.costs, self.samples, self.noise = [*costs], samples, noise
        self.overhead, self.largest_pass, self.smallest = overhead, largest_pass, smallest
        self.ranks = [*range(len(costs))]
        self.split = Split("auto")
        self._random = random.Random(seed)

    def seconds(self, parts):
        counts = [len(split_into_micro_batches(range(part), self.largest_pass, self.smallest)) for part in parts]
        return [cost * (part + self.overhead * n) for cost, part, n in zip(self.costs, parts, counts, strict=True)]

    def steps(self, count):
        """Take `count` steps, and return the per-worker batch sizes of each step."""
        made = []
        for _ in range(count):
            parts = self.split.parts(self.samples, self.ranks, self.smallest)
            seconds = [one * self._random.lognormvariate(0, self.noise) for one in self.seconds(parts)]
            self.split.observe(self.ranks, parts, seconds, self.smallest)
            made.append(tuple(parts))
        return made

    def excess(self, parts):
        """Return the noise-free step time of the split `parts`, relative to that of the optimal split."""
        sizes = range(self.samples + 1)
        ends = sorted(end for size in sizes[1:] for end in self.seconds([size] * len(parts)))
        return max(self.seconds(parts)) / ends[self.samples - 1]


def changes(made):
    return sum(one != other for one, other in pairwise(made))


LARGE_CHANGES = [
    ([1, 1, 1, 1], [1, 1, 1, 2]),
    ([1, 1, 1, 1], [1, 1, 1, 5]),
    ([1, 1, 1, 1], [1, 1, 1, 0.5]),
    ([1, 1, 1, 1], [1, 1, 1, 0.2]),
    ([1, 1, 1, 2], [1, 1, 1, 1]),
    ([1, 1, 1, 5], [1, 1, 1, 1]),
]


@pytest.mark.slow
@pytest.mark.parametrize(("before", "after"), LARGE_CHANGES)
@pytest.mark.parametrize(("noise", "steps", "excess"), [(0, 2, 1.03), (0.05, 2, 1.1), (0.1, 3, 1.25)])
@pytest.mark.in_ci("0.05-*")
def test_batch_split_adapts_to_large_speed_change(before, after, noise, steps, excess):
    for seed in SEEDS:
        job = Job(before, noise=noise, seed=seed)
        job.steps(40)
        job.costs = after
        first, *_, last = job.steps(steps + 1)
        assert job.excess(last) <= excess
        assert job.excess(last) < job.excess(first) or noise == 0.1  # 10% noise can hide a 25% speed-up


@pytest.mark.parametrize("period", [3, 20])
def test_batch_split_adapts_when_a_different_worker_becomes_the_straggler(period):
    job = Job([1, 1, 2, 5], noise=0.02)
    job.steps(20)
    for _ in range(8):
        job.costs = job.costs[-1:] + job.costs[:-1]
        assert max(map(job.excess, job.steps(period)[2:])) < 1.08


@pytest.mark.parametrize("costs", [[1, 1, 1, 1], [1, 1, 2, 5]])
@pytest.mark.parametrize("factor", [0.1, 2, 100])
def test_timing_outliers_do_not_change_batch_split(costs, factor):
    job = Job(costs, noise=0.02)
    made = job.steps(40)[-1:]
    for rank in [0, 3, 3, 1] * 3:
        job.costs[rank] *= factor
        made += job.steps(1)
        job.costs = [*costs]
        made += job.steps(5)
    assert changes(made) == 0


@pytest.mark.slow
@pytest.mark.parametrize("noise", [0.05, 0.1, 0.2, 0.3])
def test_equally_fast_workers_keep_even_batch_split(noise):
    made = Job([1] * 4, noise=noise).steps(3000)
    learning = 0 if noise == 0.05 else 20  # steps needed to estimate the noise
    assert {*made[learning:]} == {(64,) * 4}


@pytest.mark.parametrize(("noise", "excess"), [(0.05, 1.06), (0.1, 1.1), (0.3, 1.25)])
def test_uneven_batch_split_is_stable_under_timing_noise(noise, excess):
    job = Job([1, 1, 2, 5], noise=noise)
    made = job.steps(1000)
    assert changes(made) <= 5 and job.excess(made[-1]) < excess


def test_batch_split_follows_gradual_speed_change_with_few_distinct_batch_sizes():
    job, made = Job([1] * 4, samples=4096, noise=0.02), []
    for step in range(1000):
        job.costs[3] = 1.5 - 0.5 * math.cos(step / 80)
        made += job.steps(1)
    sizes = {part for parts in made for part in parts}
    assert 10 < changes(made) < 80 and len(sizes) <= 24 and all(size % 32 == 0 for size in sizes)


@pytest.mark.slow
@pytest.mark.parametrize("overhead", [4, 16, 64, 256])
@pytest.mark.parametrize("largest_pass", [None, 64])
@pytest.mark.parametrize("costs", [[1, 1, 1, 1.3], [1, 1, 1, 2], [1, 1, 2, 5]])
@pytest.mark.in_ci("costs0-None-*", "costs1-64-16", "costs2-64-256")
def test_micro_batch_overhead_does_not_make_split_oscillate(costs, largest_pass, overhead):
    job = Job(costs, noise=0.03, overhead=overhead, largest_pass=largest_pass)
    job.steps(400)  # with a high fixed overhead, the split converges in small increments
    made = job.steps(200)
    # An idle worker is periodically timed with one sample, which does not count as oscillation.
    assert changes([parts for parts in made if 1 not in parts]) <= 4
    mean = sum(max(job.seconds(parts)) for parts in made) / len(made)
    assert mean <= 1.02 * max(job.seconds([64] * 4)) and job.excess(max(made, key=made.count)) < 1.15


def test_settled_batch_split_still_adapts_to_large_slowdown():
    job = Job([1, 1, 1, 1.3], noise=0.02, overhead=64, largest_pass=64)
    assert job.steps(60)[-1] == (64,) * 4 and job.split.state.kept_steps
    job.costs[0] = 5
    assert job.steps(3)[-1][0] < 32


def test_rebalancing_is_reverted_if_step_time_gets_worse():
    """Per-worker compute times do not include the time spent waiting for other workers' results."""
    split, made = Split("auto"), []
    for _ in range(100):
        made.append(parts := split.parts(64, [0, 1]))
        seconds = [0.001 * parts[0], 0.002 * parts[1]]
        split.observe([0, 1], parts, seconds, 1, step_s=max(seconds) + 0.03 * (parts != [32, 32]))
    assert sum(parts != [32, 32] for parts in made) == 2 and made[-1] == [32, 32]


def test_very_slow_worker_is_idled_until_it_recovers():
    job = Job([1, 1, 1, 100], samples=48, noise=0.02)
    job.steps(10)
    made = job.steps(1000)
    assert job.split.idle(48, job.ranks, 1) == {3}
    assert {parts[3] for parts in made} == {0, 1}
    assert sum(max(job.seconds(parts)) for parts in made) <= 1.02 * 16 * len(made)
    job.costs[3] = 1
    assert job.steps(350)[-1] == (12,) * 4 and not job.split.idle(48, job.ranks, 1)


def test_restored_state_gives_same_batch_split():
    job = Job([1, 1, 1, 1.3], noise=0.05, overhead=64, largest_pass=64)
    for _ in range(60):
        other = copy.deepcopy(job)
        other.split.state = SplitState.model_validate(json.loads(json.dumps(job.split.state.model_dump())))
        assert other.steps(1) == job.steps(1) and other.split.state == job.split.state


@pytest.mark.parametrize(
    ("option", "ranks", "parts"),
    [
        ("equal", [0, 1, 2], [11, 11, 10]),
        ([5, 2, 1], [0, 1, 2], [20, 8, 4]),
        ([5, 2, 1], [1, 2], [22, 10]),
        ([3, 1, 2], [0, 1, 2, 3], [12, 4, 8, 8]),
        ([0, 1, 1], [0, 1, 2], [0, 16, 16]),
        ([0, 0, 1], [0, 1], [16, 16]),
    ],
)
def test_fixed_split_ratio_ignores_worker_speeds(option, ranks, parts):
    split = Split(option)
    for _ in range(5):
        split.observe(ranks, parts, [1.0 + 9 * rank for rank in ranks], 1)
    assert split.parts(32, ranks) == parts


COSTS = st.lists(st.floats(1e-3, 1e3), min_size=1, max_size=6)


@given(COSTS, st.integers(1, 3000), st.integers(1, 9))
def test_local_batch_sizes_sum_to_global_batch_and_respect_minimum(costs, samples, smallest):
    for parts in Job(costs, samples, noise=0.2, smallest=smallest).steps(6):
        assert sum(parts) == samples
        assert all(part == 0 or part >= min(smallest, samples) for part in parts)


@given(COSTS, st.integers(1, 100))
def test_batch_split_minimizes_step_time_of_slowest_worker(costs, samples):
    assert Job(costs, samples).excess(divide(samples, tuple(costs))) == pytest.approx(1)


@given(st.lists(st.tuples(st.integers(1, 5), st.booleans())), st.randoms())
def test_uncovered_ranges_returns_complement_of_given_sample_ranges(pieces, generator):
    ends = [0, *accumulate(size for size, _ in pieces)]
    covered = [range(*pair) for pair, (_, is_covered) in zip(pairwise(ends), pieces, strict=True) if is_covered]
    generator.shuffle(covered)
    found = uncovered_ranges(ends[-1], covered)
    assert sorted(chain(*found, *covered)) == [*range(ends[-1])]
    assert all(found) and all(one.stop < other.start for one, other in pairwise(found))


@given(st.integers(0, 50), st.integers(1, 300), st.none() | st.integers(1, 70), st.integers(1, 9))
def test_local_batch_is_cut_into_few_near_equal_micro_batches(start, size, largest, smallest):
    part = range(start, start + size)
    made = split_into_micro_batches(part, largest, smallest)
    sizes = [*map(len, made)]
    assert [*chain(*made)] == [*part]
    assert min(smallest, size) <= min(sizes) >= max(sizes) - 1
    assert len(made) <= math.ceil(size / (largest or size))
    assert max(sizes) <= (largest or size) or size // (len(made) + 1) < smallest


@pytest.mark.parametrize(("before", "after"), [(5, 1), (1, 5), (1000, 1)])
def test_speed_of_rejoining_worker_is_measured_again(before, after):
    job = Job([1, 1, before], samples=48)
    job.steps(20)
    job.ranks, job.costs = [0, 1], [1, 1]
    job.steps(1)
    assert job.split.samples_per_second(2) is None
    job.ranks, job.costs = [0, 1, 2], [1, 1, after]
    assert all(job.excess(parts) <= 1.05 for parts in job.steps(30)[3:])


def test_delays_of_a_few_milliseconds_do_not_change_the_split_of_a_tiny_model():
    job = Job([2e-5] * 4, samples=64, overhead=30)
    job.steps(20)
    job.costs[1] *= 4  # as if the OS had scheduled other processes
    assert set(job.steps(5)) == {(16, 16, 16, 16)}
