"""A joining worker that is interrupted before its first message has no weights, and must not behave as if it did."""

import numpy as np
import pytest
from support.workers import Worker

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.member import JobPhase, State


class Interruptible(Worker):
    def start_interrupted(self) -> bool:
        return self.exchange.start(interrupted=lambda: True)

    def state(self) -> int:
        return self.exchange.status.state


@pytest.fixture
def job(team):
    """Return a job in which worker 0 has trained and is idle, and worker 1 was interrupted while rejoining."""
    job = team("gosgd", 2, {}, worker=Interruptible)
    job.ask("start")
    job.workers[0].ask("steps", 5, 0.1)
    job.workers[1].kill()
    job.workers[1] = job.run(1)
    job.workers[1].answer()
    assert job.workers[1].ask("start_interrupted") is False
    return job


def test_worker_interrupted_while_joining_stays_inactive_with_zero_push_sum_mass(job):
    assert job.workers[1].ask("state") == State.JOINING
    assert job.workers[1].ask("mass") == 0
    assert job.audit().minted == 0


def test_interrupted_worker_publishes_no_weights(job):
    job.ask("publish")
    assert [rank for rank, _, _ in job.workers[0].ask("published")] == [0]


@pytest.mark.parametrize("stay", [False, True])
def test_interrupted_worker_leaves_without_changing_consensus_model(job, stay):
    trained = job.workers[0].ask("vector")
    assert job.workers[1].ask("close", 1.0, stay) is False
    assert job.workers[0].ask("close") is True
    assert np.array_equal(job.workers[0].ask("vector"), trained)
    assert job.audit().balanced


def test_untrained_weights_do_not_become_final_model_when_peers_die(job):
    job.workers[0].kill()
    assert job.workers[1].ask("close", 1.0, False) is False


def test_interrupted_join_does_not_end_single_worker_job(team):
    job = team("gosgd", 1, {}, capacity=2, worker=Interruptible)
    job.ask("start")
    joiner = job.run(1)
    joiner.answer()
    joiner.ask("start_interrupted")
    joiner.ask("close")
    assert JobView.open(job.directory).phase() == JobPhase.BEGUN
