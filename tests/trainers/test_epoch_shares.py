"""Workers of any speeds use almost every part of an epoch once, although they know only each other's step counts."""

import heapq

import pytest

from gosgd.trainers.scripts.epoch_shares import EpochShares


def used_fraction(step_times, founders, parts=1200, dies_at=None):
    """Simulate one epoch. With `dies_at` the last worker makes no step after this time."""
    shares = [EpochShares(parts, founders, rank) for rank in range(len(step_times))]
    made = dict.fromkeys(range(len(step_times)), 0)
    running = [(time, rank, shares[rank].next_part(made)) for rank, time in enumerate(step_times)]
    used = set()
    while sum(made.values()) < parts:
        now, rank, part = heapq.heappop(running)
        if dies_at is not None and rank == len(step_times) - 1 and now > dies_at:
            continue
        used.add(part)
        made[rank] += 1
        heapq.heappush(running, (now + step_times[rank], rank, shares[rank].next_part(made)))
    return len(used) / parts


@pytest.mark.parametrize("step_times", [[1], [1, 1], [1, 5], [1, 1, 2, 5], [1, 1, 1, 1.1, 1.5, 2, 3, 20]])
def test_unequal_workers_use_the_whole_epoch(step_times):
    assert used_fraction(step_times, len(step_times)) >= 0.97


def test_the_share_of_a_dead_worker_is_used_by_the_others():
    assert used_fraction([1, 1, 1, 1], 4, dies_at=100) >= 0.95


def test_workers_that_have_joined_take_parts_that_the_founders_do_not_reach():
    assert used_fraction([1, 1, 1, 1], founders=2) >= 0.95
