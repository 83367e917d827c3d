"""Contract tests for the exchange methods on real processes, one for each entry of `support.methods`."""

import signal

import numpy as np
import pytest
import torch
from support.methods import CENTRAL, EVERY, OPTIONS, name_of
from support.remote_objects import RemoteError, until
from support.workers import Impatient, Team, batch, make_model
from torch import nn

import gosgd
from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import State, WorkerId
from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.queue.mass import MASS_TOP_UP, TOTAL_MASS


@pytest.fixture
def team():
    teams: list[Team] = []

    def make(method: str, workers: int, **options) -> Team:
        teams.append(Team(name_of(method), workers, OPTIONS[method], **options))
        return teams[-1]

    yield make
    for one in teams:
        one.end()


def spread(weights: np.ndarray) -> float:
    return gosgd.consensus_error(torch.from_numpy(weights))


@pytest.mark.parametrize("workers", [2, 3])
@EVERY
@pytest.mark.slow
@pytest.mark.in_ci("*-2")
def test_exchange_leaves_identical_weights_unchanged(team, method, workers):
    job = team(method, workers)
    job.ask("start")
    before = job.vectors()
    assert spread(before) == 0
    job.ask("steps", 40, 0.0)
    after = [*job.vectors()]
    after.append(job.last(job.ask("close")).ask("vector"))
    for vector in after:  # averaging three equal values can introduce a rounding error
        np.testing.assert_allclose(vector, before[0], rtol=0 if workers == 2 else 1e-6, atol=0)


@pytest.mark.parametrize("method", ["fully_sync", "persyn", "gosgd", "async_diloco", "p2p", *CENTRAL])
def test_start_synchronizes_different_initial_weights(team, method):
    job = team(method, 2, spread=1.0)
    job.ask("start")
    vectors = job.vectors()
    assert spread(vectors) == 0
    first = np.concatenate([p.detach().flatten() for p in make_model("mlp").parameters()])
    assert not np.allclose(vectors[0][: first.size], first), "the initial weights are those of a worker"


def test_weights_are_not_synchronized_when_exchange_is_disabled(team):
    job = team("none", 2, spread=1.0)
    job.ask("start")
    before = job.vectors()
    assert spread(before) > 1
    job.ask("still_steps", 0.05)
    assert np.array_equal(job.vectors(), before)


@pytest.mark.parametrize("method", ["persyn", "gosgd", "p2p"])
def test_consensus_is_reached_without_local_steps(team, method):
    job = team(method, 3)
    job.ask("start")
    job.ask("perturb")
    before, masses = job.vectors(), job.ask("mass")
    mixed = np.s_[:, :163] if method == "p2p" else np.s_[:]  # Update rules do not mix the padding after the parameters.
    if method == "persyn":
        job.ask("steps", 3, 0.0)
    else:
        until(lambda: job.ask("still_steps", 0.1) and spread(job.vectors()[mixed]) < spread(before) / 100)
    after = job.vectors()
    assert spread(after[mixed]) < spread(before) / 100
    last = job.last(job.ask("close")).ask("vector")
    weights = masses if any(masses) else [1] * 3
    np.testing.assert_allclose(last, np.average(before, 0, [m / sum(weights) for m in weights]), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("method", [method for method in OPTIONS if method not in CENTRAL])
def test_close_leaves_averaged_model_on_exactly_one_worker(team, method):
    job = team(method, 3)
    job.ask("start")
    common = job.vectors()[0]
    job.ask("perturb")
    before, masses = job.vectors(), job.ask("mass")
    last = job.last(job.ask("close"))
    weights = [mass / TOTAL_MASS for mass in masses] if any(masses) else None
    mean = np.average(before, 0, weights)
    if method == "async_diloco":  # its final updates are quantized to 2 bits
        assert np.linalg.norm(last.ask("vector") - mean) < 0.45 * np.linalg.norm(mean - common)
    else:
        np.testing.assert_allclose(last.ask("vector"), mean, rtol=1e-5, atol=1e-6)
    assert last.ask("mass") == (TOTAL_MASS if method == "gosgd" else 0)
    assert job.ask("close") == [False] * 3, "a second call does nothing"


@pytest.mark.parametrize("method", [method for method in OPTIONS if method not in CENTRAL])
def test_floating_buffers_are_averaged_and_counters_are_not(team, method):
    job = team(method, 2, kind="batch_norm")
    job.ask("start")
    for rank, worker in enumerate(job.workers):
        worker.ask("fill_buffers", 2.0 + 2 * rank)
    last = job.last(job.ask("close"))
    found = last.ask("buffers")
    np.testing.assert_allclose(found["1.running_mean"], [3.0] * 8, rtol=1e-6)
    np.testing.assert_allclose(found["1.running_var"], [3.0] * 8, rtol=1e-6)
    assert found["1.num_batches_tracked"] == [2.0 + 2 * job.workers.index(last)]


@EVERY
@pytest.mark.slow
def test_every_worker_can_read_published_weights_of_all_peers(team, method):
    job = team(method, 2)
    job.ask("start")
    job.ask("steps", 5, 0.01)
    job.ask("publish")
    vectors = job.vectors()
    for worker in job.workers:
        seen = worker.ask("published")
        assert [(rank, step) for rank, step, _ in seen] == [(0, 5), (1, 5)]
        np.testing.assert_array_equal(np.stack([vector for *_, vector in seen]), vectors)
        assert worker.ask("total_done") == 10
        assert (worker.ask("progress", 40), worker.ask("progress", 8)) == (0.25, 1.0)
    assert job.ask("lowest") == [True, False]
    job.last(job.ask("close"))


def local_sgd(workers: int, steps: int, lr: float, average_after) -> list[nn.Module]:
    """Return the reference models of local SGD, trained in one process and averaged whenever `average_after(step)`."""
    models = [make_model("mlp") for _ in range(workers)]
    optimizers = [torch.optim.SGD(model.parameters(), lr) for model in models]
    for step in range(steps):
        for rank, (model, optimizer) in enumerate(zip(models, optimizers, strict=True)):
            x, y = batch(rank, step)
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
        if average_after(step):
            with torch.no_grad():
                for parameters in zip(*(model.parameters() for model in models), strict=True):
                    mean = torch.stack(list(parameters)).mean(0)
                    for parameter in parameters:
                        parameter.copy_(mean)
    return models


@pytest.mark.parametrize(
    ("method", "average_after"),
    [
        ("none", lambda step: False),
        ("fully_sync", lambda step: True),
        ("persyn", lambda step: (step + 1) % 3 == 0),
    ],
    ids=["none", "fully_sync", "persyn"],
)
def test_training_matches_local_sgd_reference(team, method, average_after):
    job = team(method, 2)
    job.ask("start")
    job.ask("steps", 8, 0.1)
    vectors = job.vectors()
    for vector, model in zip(vectors, local_sgd(2, 8, 0.1, average_after), strict=True):
        flat = gosgd.build("none", model)
        np.testing.assert_allclose(vector, flat.flat.vector.double(), rtol=1e-4, atol=1e-5)
        flat.close()
    job.last(job.ask("close"))


def test_a_restarted_gossip_worker_gets_weights_and_step_count_from_its_peers(team):
    job = team("gosgd", 2)
    job.ask("start")
    job.ask("steps", 20, 0.1)
    job.workers[1].kill()
    job.workers[1] = job.run(1)
    job.workers[1].answer()
    job.workers[1].begin("start", 15)  # as if resumed from this rank's checkpoint at step 15
    until(lambda: job.workers[0].ask("steps", 1, 0.0) and job.workers[1].answered())
    assert job.workers[1].answer() is True
    assert np.array_equal(*job.vectors())
    made = job.workers[0].ask("steps", 0, 0.0) + 20
    assert job.workers[1].ask("progress", 10**6) == made / 10**6, "steps of its predecessor count"
    done = job.workers[0].ask("total_done")
    assert job.workers[0].ask("progress", 10**6) == done / 10**6, "those in the checkpoint do not count again"
    assert job.workers[1].ask("steps", 1, 0.0) > 20
    before = sum(job.ask("mass"))
    assert before <= TOTAL_MASS
    last = job.last(job.ask("close"))
    assert before <= last.ask("mass") < TOTAL_MASS, "messages in flight were returned; the mass of the victim is lost"


def test_push_sum_mass_sent_to_worker_that_dies_while_joining_is_returned(team):
    job = team("gosgd", 2)
    job.ask("start")
    job.workers.pop().kill()
    joiner = job.run(1)
    joiner.answer()
    joiner.begin("start")
    until(lambda: job.audit().held.get(WorkerId(1, 1)) == 0)
    joiner.kill()
    before = job.workers[0].ask("mass")
    job.workers[0].ask("steps", 250, 0.0, 0.001)
    assert job.workers[0].ask("stats")["returned"] >= 1
    assert job.workers[0].ask("mass") == before
    assert job.audit().balanced


def test_job_resumes_from_newest_published_weights_after_all_workers_die(team):
    job = team("gosgd", 2)
    job.ask("start")
    job.workers[0].ask("steps", 3, 0.1)
    job.workers[1].ask("steps", 5, 0.1)
    job.ask("publish")
    newest = job.workers[1].ask("vector")
    job.workers[0].ask("steps", 1, 0.1)
    for rank in (0, 1):
        job.workers[rank].kill()
    assert job.audit().lost == TOTAL_MASS
    job.workers = [job.run(rank) for rank in (0, 1)]
    for worker in job.workers:
        worker.answer()
    assert job.workers[0].ask("start") is False  # starts before worker 1, which takes no steps
    assert np.array_equal(job.workers[0].ask("vector"), newest)
    assert job.workers[0].ask("progress", 16) == 0.5, "later steps are lost"
    job.workers[1].begin("start")
    until(lambda: job.workers[0].ask("steps", 1, 0.0) and job.workers[1].answered())
    assert job.workers[1].answer() is True
    assert job.workers[1].ask("steps", 1, 0.0) > 5
    assert sum(stats["mass_reissued"] for stats in job.ask("stats")) * TOTAL_MASS == MASS_TOP_UP
    assert job.audit().balanced
    assert job.last(job.ask("close")).ask("mass") == MASS_TOP_UP


def test_recovery_picks_most_recently_published_weights_not_highest_step(team):
    job = team("gosgd", 2)
    job.ask("start")
    slow, fast = job.workers
    fast.ask("steps", 9, 0.1)
    fast.ask("publish")
    slow.ask("steps", 3, 0.1)
    slow.ask("publish")
    newest = slow.ask("vector")
    for worker in job.workers:
        worker.kill()
    job.workers = [job.run(0)]
    job.workers[0].answer()
    assert job.ask("start") == [False]
    assert np.array_equal(job.vectors()[0], newest)


def test_suspended_joining_worker_does_not_block_job_recovery(team):
    """Worker 2 fails while it has the only weights, and worker 0, which should restart training, is suspended."""
    job = team("gosgd", 3, worker=Impatient)
    job.ask("start")
    job.ask("steps", 3, 0.1)
    job.ask("publish")
    first, second, third = job.workers
    third.signal(signal.SIGSTOP)
    first.kill()
    second.kill()
    job.workers = [job.run(rank) for rank in (0, 1)]
    for worker in job.workers:
        worker.answer()
        worker.begin("start")
    view = JobMembers(job.directory)
    until(lambda: all(view.open(WorkerId(rank, 1))[control_block.STATE] == State.JOINING for rank in (0, 1)))
    stopped, other = job.workers
    stopped.signal(signal.SIGSTOP)
    third.kill()
    assert other.answer() is False, "no message came"
    assert other.ask("steps", 1, 0.0) == 4
    stopped.signal(signal.SIGCONT)
    until(lambda: other.ask("steps", 1, 0.0) and stopped.answered())
    stopped.answer()
    assert job.audit().balanced
    job.last(job.ask("close"))


@pytest.mark.parametrize("late", [0, 1])
def test_gosgd_starts_without_late_worker_and_admits_it_later(late):
    job = Team("gosgd", 2, {"rho": 0.5, "start_timeout_s": 0.3}, absent=[late])
    try:
        (early,) = job.workers
        early.ask("start")
        early.ask("perturb")
        job.workers.append(job.run(late))
        job.workers[1].answer()
        job.workers[1].begin("start")
        until(lambda: early.ask("steps", 1, 0.0) and job.workers[1].answered())
        assert job.workers[1].answer() is True
        assert np.array_equal(*job.vectors())
        assert job.last(job.ask("close")).ask("mass") == TOTAL_MASS, "the late founder added its share"
    finally:
        job.end()


def test_gosgd_stats_report_traffic_push_sum_mass_and_staleness(team):
    job = team("gosgd", 2)
    job.ask("start")
    for _ in range(20):  # keeps the workers within three steps of each other
        job.ask("steps", 3, 0.01, 0.001)
    for stats in job.ask("stats"):
        assert stats["sent"] > 5
        assert stats["received"] > 5
        assert stats["merged_bytes"] == stats["received"] * job.workers[0].ask("vector").size * 4
        assert 0 < stats["mass"] < 1
        assert stats["peers"] == 1
        assert stats["staleness_max"] >= stats["staleness_mean"] >= 0
    job.last(job.ask("close"))


def test_fully_sync_step_raises_if_model_is_not_wrapped_for_gradient_averaging(team):
    job = team("fully_sync", 2, wrap=False)
    job.ask("start")
    with pytest.raises(RemoteError, match=r"unless the model is wrapped; call `model = exchange\.wrap"):
        job.workers[0].ask("still_steps", 0.1)


class Skipping(nn.Module):
    """A model with an unused layer."""

    def __init__(self) -> None:
        super().__init__()
        self.used, self.skipped = nn.Linear(6, 3), nn.Linear(6, 3)

    def forward(self, x):
        return self.used(x)


def test_fully_sync_supports_find_unused_parameters():
    job = Team("fully_sync", 2, {"find_unused_parameters": True}, model=Skipping)
    try:
        job.ask("start")
        assert job.ask("steps", 3, 0.1) == [3, 3]
        assert spread(job.vectors()) < 1e-10
        job.last(job.ask("close"))
    finally:
        job.end()


def test_single_worker_recovers_published_weights_after_repeated_crashes(team):
    job = team("gosgd", 1)
    job.ask("start")
    job.ask("steps", 3, 0.1)
    job.ask("publish")
    (published,) = job.vectors()
    for _ in range(2):
        job.workers[0].kill()
        job.workers = [job.run(0)]
        job.workers[0].answer()
        job.ask("start")
        np.testing.assert_array_equal(job.vectors()[0], published)
        job.ask("steps", 1, 0.1)
    job.last(job.ask("close"))


def test_all_published_returns_false_until_every_worker_has_shared_its_weights(team):
    job = team("none", 2, absent=[1])
    first = job.workers[0]
    first.ask("start")
    first.ask("publish")
    assert first.ask("all_published") is False
    job.workers.append(job.run(1))
    job.workers[1].answer()
    job.workers[1].ask("start")
    job.workers[1].ask("publish")
    assert first.ask("all_published") is True
    job.ask("close")
