"""An initial worker that starts late adds its push-sum mass to the running job."""

import numpy as np
import pytest
from support.remote_objects import until
from support.workers import Impatient

from gosgd.gossip.communication.queue.mass import MASS_TOP_UP, initial_masses


@pytest.fixture
def half(team):
    """Return a two-worker job that started without worker 1, took five steps and published its weights."""
    job = team("gosgd", 2, {"rho": 0.5, "start_timeout_s": 0.1}, absent=[1], worker=Impatient)
    job.ask("start")
    job.ask("steps", 5, 0.1)
    job.ask("publish")
    return job


def come(job, rank):
    job.workers.append(job.run(rank))
    job.workers[-1].answer()
    job.workers[-1].begin("start")


def test_late_worker_resumes_from_published_weights_if_all_peers_died(half):
    published = half.workers[0].ask("vector")
    half.workers.pop().kill()
    come(half, 1)
    (late,) = half.workers
    late.answer()
    assert np.array_equal(late.ask("vector"), published)
    assert late.ask("steps", 1, 0.0) == 6
    assert late.ask("mass") == initial_masses(2)[1]


def test_late_worker_still_contributes_its_initial_push_sum_mass_after_peer_restart(half):
    half.workers.pop().kill()
    come(half, 0)
    half.workers[0].answer()
    come(half, 1)
    until(lambda: half.workers[0].ask("steps", 1, 0.0) and half.workers[1].answered())
    assert half.workers[1].answer() is True
    half.ask("steps", 50, 0.0, 0.001)
    ledger = half.audit()
    assert (ledger.balanced, ledger.lost, ledger.minted) == (True, initial_masses(2)[0], MASS_TOP_UP)
    assert half.last(half.ask("close")).ask("mass") == initial_masses(2)[1] + MASS_TOP_UP
