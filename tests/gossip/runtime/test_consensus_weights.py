"""`consensus_weights` loads the workers' average weights inside the `with` block, and restores local weights after."""

import logging
import logging.handlers

import numpy as np
import pytest
import torch
from support.workers import Worker, batch, make_model

import gosgd
from gosgd.gossip.runtime.consensus import recent_consensus as consensus_model


class Evaluator(Worker):
    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.records = logging.handlers.BufferingHandler(100)
        logging.getLogger("gosgd").addHandler(self.records)

    def inside(self):
        """Return the weights inside `consensus_weights()`, the ranks that were averaged, and the warnings so far."""
        with torch.inference_mode(), self.exchange.consensus_weights() as ranks:
            self.exchange.answer()
            return self.vector(), ranks, [record.getMessage() for record in self.records.buffer]

    def has_all(self, step):
        return self.exchange.snapshots.all_published(step)


class Large(Evaluator):
    """A worker under torchrun that publishes its weights only on request, as with a large model."""

    def __init__(self, *arguments, **options):
        consensus_model._REQUEST_POLL_S = 0.0
        super().__init__(*arguments, **options)
        self.exchange.snapshots.schedule._enabled = False


def in_turn(workers, rounds, lr=0.0):
    for _ in range(rounds):
        for worker in workers:
            worker.ask("steps", 1, lr)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "options"), [("gosgd", {"rho": 0, "blocks": 2}), ("async_diloco", {"period": 1000}), ("none", {})]
)
@pytest.mark.in_ci("gosgd-options0", "async_diloco-options1")
def test_context_manager_temporarily_loads_mean_of_all_workers_without_collective_call(team, method, options):
    job = team(method, 3, options, worker=Evaluator, kind="batch_norm")
    job.ask("start")
    job.ask("perturb")
    in_turn(job.workers, 1)
    before = job.vectors()
    inside, ranks, warnings = job.workers[0].ask("inside")
    np.testing.assert_allclose(inside, before.mean(axis=0), atol=1e-6)
    assert (ranks, warnings) == ([0, 1, 2], [])
    assert np.array_equal(job.vectors(), before)
    job.workers[0].ask("steps", 3, 0.1)


def test_consensus_is_weighted_by_push_sum_mass_and_leaves_pending_messages_unmerged(team):
    job = team("gosgd", 2, {"rho": 1}, worker=Evaluator)
    job.ask("start")
    job.ask("perturb")
    job.workers[1].ask("steps", 1, 0.0)
    job.workers[1].ask("publish")
    before, masses = job.vectors(), job.ask("mass")
    assert masses[0] > masses[1]
    inside, _, _ = job.workers[0].ask("inside")
    np.testing.assert_allclose(inside, np.average(before, axis=0, weights=np.array(masses, float)), atol=1e-6)
    assert job.ask("mass") == masses
    assert np.array_equal(job.vectors(), before)


def test_average_omits_stale_peer_with_warning_but_includes_peer_it_waited_for(team):
    job = team("gosgd", 2, {"rho": 0}, worker=Evaluator)
    job.ask("start")
    job.ask("steps", 2, 0.1)
    job.workers[0].ask("steps", 40, 0.1)
    inside, ranks, warnings = job.workers[0].ask("inside")
    assert np.array_equal(inside, job.workers[0].ask("vector"))
    assert ranks == [0]
    assert "no recent weights of workers [1]" in warnings[0]
    job.workers[1].ask("publish")
    job.workers[0].ask("steps", 40, 0.1)
    assert job.workers[0].ask("has_all", 22)
    assert job.workers[0].ask("inside")[1] == [0, 1]


def test_peers_start_sharing_large_model_weights_only_after_first_consensus_request(team):
    job = team("gosgd", 2, {"rho": 0}, worker=Large)
    job.ask("start")
    in_turn(job.workers, 2)
    _, ranks, warnings = job.workers[0].ask("inside")
    assert ranks == [0]
    assert "publish_regularly" in warnings[0]
    in_turn(job.workers, 30)
    assert job.workers[0].ask("inside")[1] == [0, 1]


@pytest.mark.parametrize(("method", "options"), [("easgd", {"tau": 2}), ("downpour", {"n_push": 2, "n_fetch": 4})])
def test_server_based_methods_use_central_weights_as_consensus(team, method, options):
    job = team(method, 1, options, worker=Evaluator)
    job.ask("start")
    (worker,) = job.workers
    worker.ask("steps", 3, 0.1)
    assert np.array_equal(worker.ask("inside")[0], worker.ask("central"))
    assert not np.array_equal(worker.ask("vector"), worker.ask("central"))


def test_step_inside_context_raises_and_local_weights_are_restored():
    model = make_model("mlp")
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with gosgd.attach(model, optimizer) as exchange:
        model(batch(0, 0)[0]).sum().backward()
        (before,) = exchange.copy_weights()
        with pytest.raises(ValueError, match="a step is not possible inside"), exchange.consensus_weights():
            optimizer.step()
        assert torch.equal(exchange.flat.vector, before)
        optimizer.step()
    exchange.load_weights([before])
    assert torch.equal(model[0].weight, make_model("mlp")[0].weight)
