"""The `matrix` method applies custom mixing matrices and rejects those that do not preserve a consensus."""

import numpy as np
import pytest
import torch
from support import schedules
from support.remote_objects import RemoteError
from support.workers import make_model

import gosgd
from gosgd.gossip.communication.membership.shm_directory import root
from gosgd.gossip.schedules.stochastic_matrices import validate_matrix


def test_worker_weights_match_product_of_mixing_matrices(team):
    job = team("matrix", 3, {"schedule": "support.schedules:ring_and_center"})
    job.ask("start")
    center = job.vectors()[0]
    job.ask("perturb")
    stacked = np.vstack([center, job.vectors()])
    for step in range(7):
        job.ask("steps", 1, 0.0)
        given = schedules.ring_and_center(step, 3)
        if given is not None:
            stacked = validate_matrix(given, 3, "") @ stacked
        np.testing.assert_allclose(job.vectors(), stacked[1:], rtol=1e-5, atol=1e-6)
    np.testing.assert_allclose(job.workers[0].ask("central"), stacked[0], rtol=1e-5, atol=1e-6)
    assert job.last(job.ask("close")) is job.workers[0]
    np.testing.assert_allclose(job.vectors()[0], stacked[0], rtol=1e-5, atol=1e-6)


def test_final_model_is_mean_of_workers_for_decentralized_mixing_matrix(team):
    job = team("matrix", 2, {"schedule": "support.schedules:averaging"})
    job.ask("start")
    job.ask("perturb")
    before = job.vectors()
    job.ask("steps", 1, 0.0)
    assert np.ptp(job.vectors(), 0).max() < 1e-6
    last = job.last(job.ask("close"))
    np.testing.assert_allclose(last.ask("vector"), before.mean(0), rtol=1e-5, atol=1e-6)


def test_stats_count_exchanges_and_sent_messages(team):
    job = team("matrix", 3, {"schedule": "support.schedules:ring_and_center"})
    job.ask("start")
    job.ask("steps", 6, 0.0)
    exchanges = [stats["exchanges"] for stats in job.ask("stats")]
    assert exchanges == [4, 4, 4]
    # Two ring exchanges with one message per worker, and two exchanges with the central variable on worker 0.
    assert [stats["sent"] for stats in job.ask("stats")] == [2 * 1 + 2 * 2, 2 * 1 + 2 * 1, 2 * 1 + 2 * 1]
    job.ask("close")


def test_resume_restores_central_weights(monkeypatch):
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "GOSGD_JOB"):
        monkeypatch.delenv(name, raising=False)
    schedule = "support.schedules:ring_and_center"

    def steps(exchange, count):
        for _ in range(count):
            exchange.flat.vector.add_(1.0)
            exchange.step()

    whole = gosgd.build("matrix", make_model("mlp"), schedule=schedule)
    steps(whole, 5)
    state, weights, at = whole.state_dict(), whole.flat.vector.clone(), whole.steps
    steps(whole, 4)
    resumed = gosgd.build("matrix", make_model("mlp"), schedule=schedule)
    resumed.flat.vector.copy_(weights)
    resumed.load_state_dict(state)
    resumed.start(at)
    steps(resumed, 4)
    assert torch.equal(resumed.flat.vector, whole.flat.vector)
    for exchange in (whole, resumed):
        assert exchange.close()
    assert torch.equal(resumed.flat.vector, whole.flat.vector)


def test_central_weights_default_to_local_weights_without_rank_0_checkpoint(monkeypatch):
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "GOSGD_JOB"):
        monkeypatch.delenv(name, raising=False)
    exchange = gosgd.build("matrix", make_model("mlp"), schedule="support.schedules:ring_and_center")
    exchange.load_state_dict({"central": True})
    exchange.start(100)
    weights = exchange.flat.vector.clone()
    assert exchange.close()
    assert torch.equal(exchange.flat.vector, weights), "which is w~ now"


@pytest.mark.parametrize(
    ("schedule", "complaint"),
    [
        ("support.schedules:wrong_shape", r"step 0: got a matrix of shape \[4, 4\], expected \[2, 2\] .*1 workers"),
        ("support.schedules:wrong_sum", r"step 0: got a sum of 0\.9 in row 1, expected 1"),
        ("support.schedules:no_matrix", "step 0: got str, expected a matrix of numbers"),
        ("support.schedules:of_step_only", r"schedule 'support.schedules:of_step_only': got the parameters"),
        ("support.schedules:nothing", "module 'support.schedules' has no 'nothing'"),
        ("support.schedules:np", "is a module, expected a function of step and workers"),
    ],
)
def test_invalid_mixing_schedule_is_rejected_by_first_step(monkeypatch, schedule, complaint):
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "GOSGD_JOB"):
        monkeypatch.delenv(name, raising=False)
    before = list(root().glob("*gosgd-*"))
    with (
        pytest.raises(ValueError, match=complaint),
        gosgd.build("matrix", make_model("mlp"), schedule=schedule) as made,
    ):
        made.step()
    assert list(root().glob("*gosgd-*")) == before


def test_rounded_matrix_rows_are_renormalized_to_sum_to_one():
    rounded = validate_matrix(np.full((3, 3), 0.3333333), 3, "mine")
    assert abs(rounded.sum(1) - 1).max() < 1e-15


def test_negative_matrix_entry_is_rejected():
    with pytest.raises(ValueError, match="got -1 in row 1, column 3, expected 0 or more"):
        validate_matrix(schedules.negative(0, 3), 3, "mine")


def test_invalid_matrix_mid_training_is_reported_with_its_step(team):
    job = team("matrix", 2, {"schedule": "support.schedules:wrong_later"})
    job.ask("start")
    with pytest.raises(RemoteError, match=r"step 4: got a sum of 0\.5 in row 1"):
        job.workers[0].ask("steps", 5, 0.0)
