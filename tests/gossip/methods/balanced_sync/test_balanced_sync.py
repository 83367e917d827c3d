"""`balanced_sync` on real processes matches single-process training on the full batch, even when workers fail."""

import signal
from functools import partial

import numpy as np
import pytest
from support.balanced_workers import (
    SAMPLES,
    BalancedWorker,
    assert_like,
    one_process,
    out_of_gpu_memory,
    out_of_host_memory,
)
from support.remote_objects import RemoteError, answers, ask_all, process_state, until
from support.workers import Team, make_worker

from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.member import WorkerId

PATIENT = {"silence_s": 300}
"""A long heartbeat timeout, so that a busy machine is not mistaken for an unresponsive worker."""


@pytest.fixture
def team():
    teams = []

    def make(workers, options=PATIENT, **arguments):
        teams.append(Team("balanced_sync", workers, options, worker=BalancedWorker, **arguments))
        return teams[-1]

    yield make
    for one in teams:
        one.end()


def begin(workers, *call):
    for worker in workers:
        worker.begin(*call)


def computed(workers, step):
    """Return the sorted indices of the samples that the workers computed in `step`, including duplicates."""
    passes = [one for worker in workers for one in worker.ask("get", "passes")]
    return sorted(sample for at, start, stop in passes if at == step for sample in range(start, stop))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("split", "largest_pass", "parts"),
    [("equal", None, [8, 8, 8]), ([5, 2, 1], 4, [15, 6, 3]), ([0, 1, 1], 5, [0, 12, 12]), ("auto", None, None)],
)
@pytest.mark.in_ci("split2-*", "auto-*")
def test_any_batch_split_matches_single_process_training(team, split, largest_pass, parts):
    job = team(3, PATIENT | {"split": split})
    assert_like(job.ask("train", 12, largest_pass), one_process(12))
    assert parts in (None, [stats["part"] for stats in job.ask("stats")])
    sizes = [stop - start for passes in job.ask("get", "passes") for _, start, stop in passes]
    assert max(sizes) <= (largest_pass or SAMPLES)
    assert job.ask("close") == [True, False, False]


def test_comparison_with_reference_detects_one_dropped_sample():
    lost = one_process(12, lambda step: slice(1 if step == 5 else 0, None))
    assert np.abs(lost - one_process(12)).max() > 1e-5


def test_single_worker_matches_single_process_training(team):
    job = team(1)
    assert_like(job.ask("train", 5, 7), one_process(5))
    assert job.ask("close") == [True]


@pytest.mark.slow
@pytest.mark.parametrize("victim", [0, 2])
@pytest.mark.parametrize("moment", ["computes", "has the sum", "commits", "has stepped"])
@pytest.mark.in_ci("computes-0", "has the sum-2", "commits-0")
def test_survivors_recompute_only_samples_of_failed_worker(team, moment, victim):
    job = team(3, PATIENT | {"split": "equal"})
    job.workers[victim].ask("plan", 4, moment, "SIGKILL")
    begin(job.workers, "train", 9)
    survivors = [worker for rank, worker in enumerate(job.workers) if rank != victim]
    assert_like(answers(survivors), one_process(9))
    assert computed(survivors, 5) == list(range(SAMPLES))
    assert len(computed(survivors, 4)) == len({*computed(survivors, 4)})
    assert ask_all(survivors, "close") == [True, False]


@pytest.mark.slow
@pytest.mark.parametrize("losers", [[0], [1, 2], [0, 1, 2]])
@pytest.mark.in_ci("losers0", "losers1")
def test_step_is_applied_once_everywhere_when_some_workers_fail_to_commit_it(team, losers):
    job = team(3, PATIENT | {"split": "equal"})
    for rank in losers:
        job.workers[rank].ask("plan", 3, "commits", "lose")
    assert_like(job.ask("train", 7), one_process(7))
    assert [computed(job.workers, step) for step in (3, 4)] == [list(range(SAMPLES))] * 2
    assert min(stats["groups"] for stats in job.ask("stats")) >= 2


def test_worker_that_fails_to_commit_last_step_still_ends_with_correct_weights(team):
    job = team(2)
    job.workers[1].ask("plan", 4, "commits", "lose")
    begin(job.workers, "train", 5)
    first = job.workers[0].answer()
    job.workers[0].begin("close")
    for weights in (first, job.workers[1].answer()):
        assert_like([weights], one_process(5))
    assert [job.workers[1].ask("close"), job.workers[0].answer()].count(True) == 1


@pytest.mark.slow
def test_restarted_and_new_workers_receive_model_optimizer_and_scheduler_state(team):
    job = team(2, capacity=3)
    first, second = job.workers
    first.ask("plan", 3, "computes", "SIGKILL")
    second.ask("plan", 6, "has stepped", 2)
    begin(job.workers, "train", 10)
    until(lambda: JobMembers(job.directory).status_of(WorkerId(1, 0)).step == 6)
    restarted = job.run(0)
    restarted.answer()
    restarted.begin("train", 10)
    assert_like(answers([restarted, second]), one_process(10))

    further = job.run(2)
    further.answer()
    for worker in (restarted, second):
        worker.ask("plan", 11, "has stepped", 3)
    workers = [restarted, second, further]
    assert_like(ask_all(workers, "train", 15), one_process(15))
    assert further.ask("stats")["workers"] == 3


@pytest.mark.slow
def test_weights_match_single_process_when_worker_rejoins_during_interrupted_step(team):
    job = team(3, PATIENT | {"split": "equal"})
    first, *others = job.workers
    first.ask("plan", 3, "has stepped", "SIGKILL")
    ask_all(others, "plan", 6, "has stepped", 3)
    others[0].ask("plan", 6, "commits", "lose alone")
    # In the next process group, the restarted worker is the first one that holds the all-reduce result.
    others[0].ask("plan", 6, "has formed a group", "lose")
    begin(job.workers, "train", 10)
    until(lambda: JobMembers(job.directory).status_of(WorkerId(1, 0)).step == 6)
    restarted = job.run(0)
    restarted.answer()
    restarted.begin("train", 10)
    assert_like(answers([*others, restarted]), one_process(10))


@pytest.mark.slow
def test_joining_worker_with_different_model_is_rejected_and_job_continues(team):
    job = team(2, capacity=3)
    job.ask("train", 2)
    job.make = partial(make_worker, "balanced_sync", {}, {"worker": BalancedWorker, "vocabulary": 21})
    joiner = job.run(2)
    joiner.answer()
    with pytest.raises(RemoteError, match="got a different model"):
        joiner.ask("train", 5)
    job.workers[0].kill()
    job.workers[1].ask("set_silence", 1)
    assert_like([job.workers[1].ask("train", 5)], one_process(5))


@pytest.mark.slow
def test_joining_worker_with_out_of_sync_lr_scheduler_is_rejected_and_job_continues(team):
    job = team(1, capacity=2, shares_scheduler=False)
    (first,) = job.workers
    first.ask("train", 4)
    joiner = job.run(1)
    joiner.answer()
    first.ask("plan", 5, "has stepped", 2)
    begin([first, joiner], "train", 10)
    with pytest.raises(RemoteError, match=r"got the learning rate .* exchange.share\(scheduler\)"):
        joiner.answer()
    joiner.kill()
    assert_like([first.answer()], one_process(10))


@pytest.mark.slow
@pytest.mark.parametrize(("frozen", "moment"), [(0, "computes"), (1, "has the sum")])
@pytest.mark.in_ci("1-has the sum")
def test_suspended_worker_is_evicted_and_rejoins(team, frozen, moment):
    job = team(2)
    sleeper, other = job.workers[frozen], job.workers[1 - frozen]
    sleeper.ask("plan", 3, moment, "SIGSTOP")
    other.ask("shorten_silence_when_stopped", sleeper.pid, 3)
    sleeper.begin("train", 12)
    assert_like([other.ask("train", 7)], one_process(7))
    assert process_state(sleeper.pid) == "T"
    other.ask("set_silence", PATIENT["silence_s"])
    other.ask("plan", 8, "has stepped", 2)
    sleeper.signal(signal.SIGCONT)
    other.begin("train", 12)
    assert_like(answers([sleeper, other]), one_process(12))


def test_suspended_worker_resuming_after_job_end_raises(team):
    job = team(2)
    other, sleeper = job.workers
    sleeper.ask("plan", 3, "computes", "SIGSTOP")
    other.ask("shorten_silence_when_stopped", sleeper.pid, 3)
    sleeper.begin("train", 8)
    other.ask("train", 8)
    assert other.ask("close")
    (job.directory.path / "note-0").unlink()  # without a launcher, the last worker removes the job directory
    sleeper.signal(signal.SIGCONT)
    with pytest.raises(RemoteError, match="JobOverError"):
        sleeper.answer()


def test_only_one_worker_returns_final_model_when_shutdown_message_is_lost(team):
    job = team(2)
    first, second = job.workers
    job.ask("train", 2)
    notes = JobMembers(job.directory).status_of(WorkerId(1, 0))
    posted = notes.notes
    second.begin("close")
    until(lambda: notes.notes > posted)
    second.signal(signal.SIGSTOP)
    assert first.ask("close")
    (job.directory.path / "note-0").unlink()
    second.signal(signal.SIGCONT)
    assert not second.answer()


@pytest.mark.slow
def test_worker_hanging_in_step_is_evicted_after_timeout(team):
    job = team(2)
    other, hanging = job.workers
    hanging.ask("plan", 3, "computes", "hang")
    hanging.begin("train", 9)
    other.ask("train", 3)
    other.ask("set_timeout", 1)  # only for this step, because a busy machine may delay any step by 1 s
    assert_like([other.ask("train", 4)], one_process(4))
    other.ask("set_timeout", 300)
    other.ask("plan", 5, "has stepped", 2)
    other.begin("train", 9)
    assert_like(answers(job.workers), one_process(9))


@pytest.mark.slow
def test_training_continues_after_a_worker_leaves(team):
    job = team(3)
    job.ask("train", 3)
    leaver, *others = job.workers
    leaver.begin("close", False)
    assert_like(ask_all(others, "train", 7), one_process(7))
    assert not leaver.answer()
    assert ask_all(others, "close") == [True, False]


@pytest.mark.slow
@pytest.mark.parametrize("failure", [out_of_gpu_memory, out_of_host_memory])
def test_oom_retries_with_smaller_micro_batches(team, failure):
    job = team(2, PATIENT | {"split": [3, 1]})
    job.workers[0].ask("set", "largest_fitting", 5)
    job.workers[0].ask("set", "run_out_of_memory", failure)
    assert_like(job.ask("train", 4), one_process(4))
    sizes = [(step, stop - start) for step, start, stop in job.workers[0].ask("get", "passes")]
    assert sizes[:2] == [(0, 18), (0, 9)]
    assert max(size for step, size in sizes if step > 0) == 5
    assert computed(job.workers[1:], 0) == list(range(18, 24))


def test_gradient_modified_after_all_reduce_is_reduced_again(team):
    job = team(2, reentrant=True)
    assert_like(job.ask("train", 3), one_process(3, reentrant=True))


@pytest.mark.slow
def test_drifted_replicas_are_periodically_resynchronized(team):
    job = team(2)
    job.ask("train", 2)
    job.workers[1].ask("disturb_weights")
    assert not np.array_equal(*job.ask("train", 99))
    assert np.array_equal(*job.ask("train", 101))


@pytest.mark.slow
@pytest.mark.parametrize("no_sync", [True, False])
def test_custom_batch_loop_averages_gradients_over_surviving_workers(team, no_sync):
    job = team(3)
    job.workers[2].ask("plan", 4, "computes", "SIGKILL")
    begin(job.workers, "train_on_own_batches", 8, no_sync)
    expected = one_process(8, lambda step: slice(24 if step < 4 else 16), lambda step: 1 / (3 if step < 4 else 2))
    assert_like(answers(job.workers[:2]), expected)
