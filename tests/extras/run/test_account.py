"""Tests the timing summary (`JobStatistics`) that `gosgd run` prints at the end of a job."""

from gosgd.extras.run.synchronous.balancing.account import JobStatistics
from gosgd.extras.run.synchronous.step.reports import StepReport


def add_steps(account, count, parts, link_s=0.0):
    """Add `count` steps in which each rank computes `parts[rank]` samples, instead of its own 32.

    A rank takes 10 ms per step, plus 1 ms (rank 0) or 5 ms (rank 1) per sample.
    """
    seconds = {rank: 0.01 + size * (0.001, 0.005)[rank] for rank, size in parts.items()}
    reports = {rank: StepReport(own, max(seconds.values()) + link_s, samples=32) for rank, own in seconds.items()}
    for _ in range(count):
        account.add(reports, {rank: size / 32 for rank, size in parts.items()}, initial_ranks=2)


def test_the_time_under_torchrun_needs_equal_steps_before_and_between_those_with_moved_rows():
    account = JobStatistics()
    for ending in (
        "50 timed steps took 3.6 s",
        "100 timed steps took 7.2 s; torchrun would need about 17.0 s for them",
    ):
        add_steps(account, 4, {0: 32, 1: 32})
        add_steps(account, 46, {0: 54, 1: 10})
        assert account.lines()[-1] == ending


def test_the_time_under_torchrun_is_left_out_if_the_equal_steps_disagree():
    account = JobStatistics()
    for link_s in (0.05, 0.0):
        add_steps(account, 4, {0: 32, 1: 32}, link_s)
        add_steps(account, 46, {0: 54, 1: 10})
    assert "torchrun" not in account.lines()[-1]


def test_the_time_of_the_link_is_judged_only_after_a_while():
    account = JobStatistics()
    add_steps(account, 5, {0: 32, 1: 32}, link_s=0.17)
    assert account.link_fraction == 0
    add_steps(account, 45, {0: 32, 1: 32}, link_s=0.17)
    assert round(account.link_fraction, 6) == 0.5


def test_no_gain_is_claimed_if_no_row_has_moved():
    """Ranks do not start a step at the same time, so one rank's work can take longer than the other's whole step."""
    account = JobStatistics()
    early, late = StepReport(0.03, 0.03, samples=32), StepReport(0.02, 0.02, samples=32)
    for _ in range(100):
        account.add({0: early, 1: late}, {0: 1, 1: 1}, initial_ranks=2)
    assert account.lines()[-1] == "100 timed steps took 2.0 s"
