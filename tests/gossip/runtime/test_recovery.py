"""A diverged worker does not corrupt its peers: it reloads healthy weights, or the job ends with an error."""

import logging
import logging.handlers
import math

import numpy as np
import pytest
import torch
from support.workers import Worker, batch, make_model
from torch import nn

import gosgd
from gosgd.gossip.communication.queue import first_weights
from gosgd.gossip.methods.gosgd import weight_request
from gosgd.gossip.runtime.health.recovery import reported_divergence


class Unstable(Worker):
    """A worker with Adam whose gradients or weights a test can corrupt."""

    def __init__(self, *arguments, **options):
        weight_request._NO_WEIGHTS_TIMEOUT_S = 0.2
        super().__init__(*arguments, **options)
        self.optimizer = torch.optim.Adam(self.model.parameters(), 0.01)
        self.exchange.overlap(self.optimizer)
        self.records = logging.handlers.BufferingHandler(100)
        logging.getLogger("gosgd").addHandler(self.records)

    def train(self, bad_gradient=False):
        """Take a step, and return the error message if training has diverged."""
        x, y = batch(self.rank, self.exchange.steps)
        self.optimizer.zero_grad()
        nn.functional.cross_entropy(self.wrapped(x), y).backward()
        if bad_gradient:
            self.model[2].weight.grad.fill_(math.nan)
        self.optimizer.step()
        try:
            self.exchange.step()
        except gosgd.DivergedError as error:
            return str(error)
        return None

    def spoil(self, value):
        """Overwrite one weight that the per-step divergence check does not sample."""
        self.model[2].weight.data[1, 1] = value

    def set_patience(self, seconds):
        first_weights.WEIGHT_REQUEST_TIMEOUT_S = seconds

    def warnings(self):
        return [record.getMessage() for record in self.records.buffer]

    def optimizer_is_new(self):
        return not any(value.any() for state in self.optimizer.state.values() for value in state.values())


def started(team, method, workers, options):
    job = team(method, workers, options, worker=Unstable)
    job.ask("start")
    for _ in range(3):
        job.ask("train")
    return job


def served(worker, peer, *call):
    """Call a method of `worker` while `peer` keeps answering messages, and return the result."""
    worker.begin(*call)
    while not worker.answered():
        peer.ask("answer_messages")
    return worker.answer()


@pytest.mark.parametrize("options", [{"rho": 0}, {"rho": 1, "blocks": 8, "slots": 2, "compress": "int8"}])
def test_diverged_worker_recovers_from_peer_weights(team, options):
    job = started(team, "gosgd", 2, options)
    good, bad = job.workers
    assert served(bad, good, "train", True) is None
    assert bad.ask("warnings")[0] == "worker 1: parameter '2.weight' is not finite at step 4"
    assert bad.ask("optimizer_is_new")
    assert [stats["recoveries"] for stats in job.ask("stats")] == [0, 1]
    if options["rho"] == 0:
        assert np.array_equal(*job.vectors())
    job.ask("train")
    assert np.isfinite(job.vectors()).all()
    ledger = job.audit()
    assert ledger.balanced and ledger.lost == 0
    assert np.isfinite(job.last(job.ask("close")).ask("vector")).all()


@pytest.mark.parametrize(("value", "says"), [(math.inf, "is not finite"), (1e12, "has exploded to 1e+12")])
def test_weights_with_one_diverged_value_are_neither_sent_nor_published(team, value, says):
    job = started(team, "gosgd", 2, {"rho": 1, "peers": "uniform"})
    good, bad = job.workers
    for worker in (good, bad, good):
        worker.ask("maintain")
    bad.ask("publish")
    sent = bad.ask("stats")["sent"]
    bad.ask("spoil", value)
    bad.ask("drift", np.zeros((1, len(bad.ask("vector"))), np.float32))
    assert bad.ask("stats")["sent"] == sent
    assert job.audit().balanced
    served(bad, good, "publish")
    assert f"parameter '2.weight' {says}" in bad.ask("warnings")[0]
    assert abs(job.vectors()).max() < 10
    assert all(abs(weights).max() < 10 for _, _, weights in good.ask("published"))


def test_recovery_does_not_block_on_unresponsive_peer(team):
    """Blocking could deadlock, because the peer may be waiting for this worker in one of the script's collectives."""
    job = started(team, "gosgd", 2, {"rho": 0, "blocks": 4, "slots": 2})
    good, bad = job.workers
    bad.ask("set_patience", 0.0)
    assert bad.ask("train", True) is None
    for _ in range(20):
        if not bad.ask("stats")["recoveries"]:
            good.ask("train")
            bad.ask("train")
    assert bad.ask("stats")["recoveries"] == 1
    assert np.isfinite(job.vectors()).all()


def test_the_fourth_divergence_of_a_worker_is_an_error(team):
    job = started(team, "gosgd", 2, {"rho": 0.5})
    good, bad = job.workers
    *recovered, error = [served(bad, good, "train", True) for _ in range(4)]
    assert recovered == [None] * 3
    assert "not finite at step 7, and it has already recovered 3 times since step 4" in error
    assert reported_divergence(job.directory) == error
    assert np.isfinite(good.ask("vector")).all()


@pytest.mark.parametrize("method", ["gosgd", "fully_sync"])
def test_all_workers_end_with_an_error_if_all_have_diverged(team, method):
    job = started(team, method, 2, {})
    for rank, error in enumerate(job.ask("train", True)):
        assert error.startswith(f"training has diverged: worker {rank}: parameter '2.weight' is not finite at step 4")


@pytest.mark.parametrize(
    ("method", "options"),
    [("easgd", {"mode": "async", "tau": 2, "order": "before_gradient"}), ("downpour", {"n_push": 5, "n_fetch": 4})],
)
def test_diverged_worker_recovers_from_uncorrupted_central_weights(team, method, options):
    (worker,) = started(team, method, 1, options).workers
    worker.ask("spoil", math.nan)
    worker.ask("drift", np.zeros((1, len(worker.ask("vector"))), np.float32))
    assert np.array_equal(worker.ask("vector"), worker.ask("central"))
    assert [worker.ask("train") for _ in range(4)] == [None] * 4
    assert np.isfinite(worker.ask("central")).all()
    assert worker.ask("stats")["recoveries"] == 1


def test_single_worker_allows_large_weights_but_close_raises_on_inf():
    model = make_model("mlp")
    exchange = gosgd.build("gosgd", model)
    exchange.step()
    model[0].bias.data.fill_(1e9)
    exchange.step()
    assert exchange.check_weights()
    assert model[0].bias[0] == 1e9
    model[0].bias.data[1] = math.inf
    with pytest.raises(gosgd.DivergedError, match=r"'0\.bias' is not finite at step 2, and no other worker"):
        exchange.close()


def test_weights_whose_norm_overflows_are_never_accepted():
    """Messages with such weights never pass the divergence check, so a peer would wait for them forever."""
    model = make_model("mlp")
    model[0].bias.data.fill_(1e25)
    with pytest.raises(gosgd.DivergedError, match=r"'0\.bias' has exploded to 1e\+25 at step 1"):
        gosgd.build("gosgd", model).step()


@pytest.mark.parametrize("fused", [False, True])
def test_step_skipped_by_grad_scaler_does_not_trigger_recovery(fused, caplog):
    model = make_model("mlp")
    optimizer = torch.optim.Adam(model.parameters(), fused=fused)
    scaler = torch.amp.GradScaler("cpu")
    with gosgd.attach(model, optimizer) as exchange:
        for factor in (1.0, math.inf, 1.0):
            optimizer.zero_grad()
            scaler.scale(factor * model(batch(0, 0)[0]).sum()).backward()
            scaler.step(optimizer)
            scaler.update()
        assert exchange.stats()["recoveries"] == 0
    assert optimizer.state[model[0].bias]["step"] == 2
    assert not caplog.records
