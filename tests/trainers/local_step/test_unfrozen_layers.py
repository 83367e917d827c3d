"""The built-in optimizers train a layer that the model unfreezes during training."""

import copy

import pytest
import torch
from safetensors.torch import load_file
from support.architectures import Model, linear, seeded
from support.simulated_jobs import outcome, train
from test_precision import Same
from torch import nn

from gosgd.configs import load
from gosgd.trainers.config import RunConfig
from gosgd.trainers.optim.optimizers import OPTIMIZERS
from gosgd.trainers.solo import SoloTrainer

OPTIONS = "lr: 0.01, weight_decay: 0.1, decay: weights, schedule: {name: cosine}, groups: [{match: '[02].*', lr: 0.03}]"


def trainer(optimizer, frozen=True):
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(3, 3) for _ in range(3)))
    model[:2].requires_grad_(not frozen)
    overrides = ["train.steps=8", f"optimizer={{name: {optimizer}, {OPTIONS}}}"]
    batches = Same(torch.randn(6, 3), torch.arange(6) % 3)
    return SoloTrainer(load("digits", overrides, RunConfig).config, model, batches, torch.device("cpu"))


def unfreeze_gradually(local, steps):
    """Layer 1 trains in steps 2 to 4, and layer 0 from step 4."""
    for step in steps:
        local.bare_model[1].requires_grad_(2 <= step <= 4)
        local.bare_model[0].requires_grad_(step >= 4)
        local.step_at(step)
    return local.bare_model.state_dict()


@pytest.mark.parametrize("optimizer", [*OPTIMIZERS.names(), "sgd, momentum: 0.9"])
def test_the_result_equals_that_of_an_optimizer_that_had_all_layers_from_the_start(optimizer):
    found, expected = (unfreeze_gradually(trainer(optimizer, frozen), range(8)) for frozen in (True, False))
    torch.testing.assert_close(found, expected)


@pytest.mark.parametrize("part", [lambda local: local.state, lambda local: local.optimizer], ids=["checkpoint", "peer"])
@pytest.mark.parametrize(("saved_at", "loaded_at"), [(1, 0), (3, 0), (6, 0), (6, 3), (3, 6)])
def test_a_loaded_state_contains_the_unfrozen_layers(part, saved_at, loaded_at):
    first, second = trainer("muon"), trainer("muon")
    unfreeze_gradually(second, range(loaded_at))
    second.bare_model.load_state_dict(unfreeze_gradually(first, range(saved_at)))
    part(second).load_state_dict(copy.deepcopy(part(first).state_dict()))
    found, expected = (unfreeze_gradually(local, range(saved_at, 8)) for local in (second, first))
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


class Late(nn.Linear):
    """A layer whose parameter `late` is unfrozen in each process's first step, and then has the gradient -1."""

    def __init__(self):
        super().__init__(15, 16)
        self.late = nn.Parameter(torch.zeros(1), requires_grad=False)

    def forward(self, inputs):
        if self.training and not self.late.requires_grad:
            self.late.requires_grad_().register_hook(lambda gradient: -torch.ones_like(gradient))
        return super().forward(inputs) + self.late


@pytest.mark.slow
def test_a_job_that_resumes_with_another_worker_keeps_the_training_of_the_layer(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    options = "model={name: 'test_unfrozen_layers:Late'}", "optimizer={name: sgd, lr: 0.1, schedule: {name: constant}}"
    train("run", *options, "run.workers=1")
    assert load_file("run/final/model.safetensors")["late"].item() == pytest.approx(2)
    # The new worker is faster and unfreezes the layer first, so the other worker adopts the new worker's values.
    train("run", *options, "run.workers=2", "simulate.step_time=[1, 0.9]", "train.steps=40", "--resume", "auto")
    assert load_file("run/final/model.safetensors")["late"].item() == pytest.approx(4, abs=0.4)


@pytest.mark.slow
@pytest.mark.nightly
def test_balanced_sync_trains_the_layer_as_with_a_custom_optimizer(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    options = "model={name: 'test_unfrozen_layers:Late'}", "exchange={method: balanced_sync}", "run.workers=2"
    train("custom", *options)
    train("built_in", *options, "optimizer={name: sgd, lr: 0.05, schedule: {name: cosine}}")
    torch.testing.assert_close(outcome("built_in")[0], outcome("custom")[0], rtol=0, atol=1e-5)


def test_muon_finds_the_roles_of_layers_that_are_unfrozen_later():
    def make():
        model = seeded(two_heads_first).requires_grad_(False)
        model.first.requires_grad_()
        run = load("digits", ["train.steps=8", "optimizer={name: muon}"], RunConfig).config
        return SoloTrainer(run, model, Same(torch.randn(6, 8), torch.arange(6) % 3), torch.device("cpu"))

    def two_heads_first():
        def function(m, x):
            features = m.first(m.stem(x @ m.bare).tanh()).tanh()
            return m.head(features) + m.other_head(features)

        return Model(function, head=linear(3), other_head=linear(3), bare=(8, 8), first=linear(), stem=linear())

    local, resumed = make(), make()
    local.step_at(0)
    local.bare_model.requires_grad_()
    local.step_at(1)
    resumed.state.load_state_dict(copy.deepcopy(local.state.state_dict()))
    for one in local, resumed:
        states = {name: one.optimizer.state[weight] for name, weight in one.bare_model.named_parameters()}
        assert {name for name in states if "momentum_buffer" in states[name]} == {"bare", "first.weight", "stem.weight"}
