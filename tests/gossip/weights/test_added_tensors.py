"""The exchange covers mixed-dtype parameters, and tensors outside the initial flat vector that training changes."""

import logging
import logging.handlers
import signal

import numpy as np
import pytest
import torch
from support.workers import Worker, batch, make_model
from torch import nn

import gosgd


class Mixed(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(7)
        self.body = nn.Linear(6, 8)
        self.head = nn.Linear(8, 3, dtype=torch.bfloat16)

    def forward(self, x):
        return self.head(self.body(x).bfloat16()).float()


class MixedWorker(Worker):
    def head(self):
        assert self.model.head.weight.dtype == torch.bfloat16
        return self.model.head.weight.detach().float().numpy()

    def consensus_head(self):
        with self.exchange.consensus_weights():
            return self.head()


@pytest.mark.parametrize(("method", "options"), [("gosgd", {"rho": 0, "blocks": 2}), ("persyn", {"tau": 100})])
def test_a_parameter_of_a_narrower_dtype_is_trained_and_averaged(team, method, options):
    job = team(method, 2, options, worker=MixedWorker, model=Mixed, spread=0.1)
    job.ask("start")
    initial, other = job.ask("head")
    assert np.array_equal(initial, other)
    job.ask("steps", 3, 0.5)
    job.ask("publish")
    own = np.stack(job.ask("head"))
    assert abs(own[0] - own[1]).max() > 0.05
    np.testing.assert_allclose(job.workers[0].ask("consensus_head"), own.mean(axis=0), atol=0.005)
    assert np.array_equal(job.ask("head"), own)
    np.testing.assert_allclose(job.last(job.ask("close")).ask("head"), own.mean(axis=0), atol=0.005)


class Slow(torch.optim.SGD):
    """An optimizer that keeps a moving average of the weights in its state, as a new tensor after every step."""

    def step(self):
        super().step()
        for parameter in self.param_groups[0]["params"]:
            state = self.state[parameter]
            state["slow"] = state.get("slow", parameter.detach()).lerp(parameter.detach(), 0.5)


class Script:
    """A training script with one tensor outside the flat vector. `kind` selects how training changes that tensor."""

    def __init__(self, method, rank, options, kind):
        self.rank = rank
        self.kind = kind
        self.model = make_model("mlp")
        self.model[0].requires_grad_(False)
        self.tensor = self.model[0].weight
        trained = list(self.model[2].parameters())
        if kind == "outside":
            self.tensor = torch.ones(3, requires_grad=True)
            trained.append(self.tensor)
        self.optimizer = (Slow if kind == "kept" else torch.optim.SGD)(trained, 0.1, momentum=0.5)
        self.exchange = gosgd.build(method, self.model, **options)
        self.exchange.overlap(self.optimizer)
        self.records = logging.handlers.BufferingHandler(100)
        logging.getLogger("gosgd").addHandler(self.records)

    def start(self):
        self.exchange.start()

    def begin(self):
        if self.kind == "added":
            self.tensor = self.model[2].scale = nn.Parameter(torch.ones(3))
        if self.kind in ("unfrozen", "added"):
            self.optimizer.add_param_group({"params": [self.tensor.requires_grad_()]})

    def train(self, steps=1):
        for _ in range(steps):
            x, y = batch(self.rank, self.exchange.steps)
            self.optimizer.zero_grad()
            scale = self.tensor if self.tensor.dim() == 1 else 1
            nn.functional.cross_entropy(scale * self.model(x), y).backward()
            self.optimizer.step()
            if self.kind == "changed":
                self.tensor.data.add_(0.01 * x.mean(0))
            self.exchange.step()

    def value(self):
        tensor = self.optimizer.state[self.model[2].weight]["slow"] if self.kind == "kept" else self.tensor
        return tensor.detach().numpy().copy()

    def consensus_value(self):
        with self.exchange.consensus_weights():
            return self.value()

    def set_value(self, value):
        self.tensor.data.fill_(value)

    def answer(self):
        self.exchange.answer()

    def receive(self):
        for exchange in self.exchange._tensor_groups.exchanges:
            exchange.receive()

    def groups(self):
        return len(self.exchange.copy_weights()) - 1

    def close(self):
        return self.exchange.close()

    def warnings(self):
        return [record.getMessage() for record in self.records.buffer]


def in_turn(workers, rounds):
    for _ in range(rounds):
        for worker in workers:
            worker.ask("train")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["unfrozen", "added", "changed", "outside", "kept"])
def test_final_model_averages_tensor_added_during_training(team, kind):
    """With rho = 0 nothing is gossiped, so the worker that announces the tensor must share half of its mass anyway."""
    job = team("gosgd", 2, {"rho": 0}, worker=Script, kind=kind)
    job.ask("start")
    for worker in reversed(job.workers):
        worker.ask("begin")
        in_turn(job.workers, 12)
    own = np.stack(job.ask("value"))
    assert abs(own[0] - own[1]).max() > 1e-3
    assert job.ask("groups") == [1, 1]
    assert not np.array_equal(job.workers[0].ask("consensus_value"), own[0])
    np.testing.assert_allclose(job.last(job.ask("close")).ask("value"), own.mean(axis=0), atol=1e-6)
    assert job.ask("warnings") == [[], []]


def test_restarted_worker_receives_layer_unfrozen_before_restart(team):
    job = team("gosgd", 2, {"rho": 0.5}, worker=Script, kind="unfrozen")
    job.ask("start")
    job.ask("begin")
    in_turn(job.workers, 4)
    job.workers[0].ask("receive")  # otherwise an unread message would return to its sender with stale values
    job.workers[0].signal(signal.SIGKILL)
    job.workers[0].end()
    job.workers[0] = job.run(0)
    restarted, survivor = job.workers
    restarted.answer()
    restarted.begin("start")
    while not restarted.answered():
        survivor.ask("answer")
    restarted.answer()
    survivor.ask("set_value", 0.25)
    assert np.all(job.last(job.ask("close")).ask("value") == 0.25)
    assert np.all(restarted.ask("value") == 0.25)


def test_local_sgd_warns_that_weight_copy_in_optimizer_state_is_not_averaged(team):
    job = team("persyn", 2, {"tau": 2}, worker=Script, kind="kept")
    job.ask("train")
    (warning,) = job.workers[0].ask("warnings")
    assert "'slow of 2.weight in optimizer 0' is a copy of the weights that the optimizer keeps" in warning


def test_attach_accepts_optimizer_over_float32_master_weights():
    model = make_model("mlp").bfloat16()
    optimizer = torch.optim.SGD([parameter.detach().float().requires_grad_() for parameter in model.parameters()], 0.1)
    with gosgd.attach(model, optimizer, allow=["low_precision_weights"]) as exchange:
        optimizer.step()
    assert exchange.steps == 1
