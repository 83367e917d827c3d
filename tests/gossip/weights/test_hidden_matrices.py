"""Muon and `gosgd.orthogonalize` find the hidden matrices by their role in the forward pass."""

import copy
import pickle
from functools import partial

import pytest
import torch
import torch.distributed as dist
from support import architectures
from support.architectures import PLAIN, TRANSFORMERS, Model, inputs, linear, seeded
from support.orthogonal_training import orthogonal
from torch import nn
from torch.testing import assert_close
from torch.utils._pytree import tree_leaves

import gosgd
from gosgd.gossip.methods.async_diloco import outer_step
from gosgd.gossip.weights import orthogonal_updates, orthogonalization
from gosgd.trainers import models
from gosgd.utils.errors import UserError
from gosgd.utils.stored_selection import selection_of_run


def backward(model, batch=None):
    torch.manual_seed(1)
    model.zero_grad()
    outputs = tree_leaves(model(inputs() if batch is None else batch))
    sum(
        (one * torch.randn(one.shape)).sum() for one in outputs if torch.is_tensor(one) and one.requires_grad
    ).backward()


def orthogonalized(make, run=backward, wrap=lambda model: model, **options):
    """Return the names of the weights whose first update differs from that of the plain optimizer."""
    plain, model = seeded(make), seeded(make)
    optimizers = [torch.optim.SGD(one.parameters(), 0.1) for one in (plain, model)]
    gosgd.orthogonalize(model, optimizers[1], **options)
    for one, optimizer in zip((plain, wrap(model)), optimizers, strict=True):
        run(one)
        optimizer.step()
    return {
        name for name, one in model.named_parameters() if not torch.allclose(one, plain.get_parameter(name), 0, 1e-6)
    }


def muon_names(model, optimizer):
    weights = {one for group in optimizer.param_groups if group["muon"] for one in group["params"]}
    return {name for name, one in model.named_parameters() if one in weights}


def updated_by_muon(make, run=backward, **options):
    model = seeded(make)
    optimizer = gosgd.MuonAdamW(model, **options)
    run(model)
    optimizer.step()
    names = {name for name, one in model.named_parameters() if "momentum_buffer" in optimizer.state[one]}
    assert names == muon_names(model, optimizer)
    return names


@pytest.mark.parametrize("name", PLAIN)
def test_selection_of_a_plain_model(name):
    make, hidden = PLAIN[name]
    assert orthogonalized(make) == set(hidden.split())
    assert updated_by_muon(make) == set(hidden.split()) - {"kernel"}


@pytest.mark.slow
@pytest.mark.in_ci("qwen3_moe")
@pytest.mark.parametrize("name", TRANSFORMERS)
def test_selection_of_a_transformers_model(name):
    class_name, options, hidden = TRANSFORMERS[name]
    model_class = getattr(pytest.importorskip("transformers"), class_name)
    make, run = (
        partial(model_class, model_class.config_class(**options)),
        partial(backward, batch=torch.arange(16).view(2, 8)),
    )
    assert updated_by_muon(make, run) == set(hidden.split())


@pytest.mark.parametrize(
    ("name", "options", "shape"),
    [("gpt", {"layers": 2, "heads": 2, "width": 8}, (4,)), ("mlp", {}, (6,)), ("cnn", {}, (1, 16, 16))],
)
def test_built_in_models_keep_the_selection_of_earlier_runs(name, options, shape):
    make = partial(models.build, models.MODELS.config(name)(**options), shape, 5)
    run = partial(backward, batch=torch.randint(5, (3, 4)) if name == "gpt" else torch.randn(3, *shape))
    with selection_of_run(14):
        earlier = orthogonalized(make, run), updated_by_muon(make, run)
    assert (orthogonalized(make, run), updated_by_muon(make, run)) == earlier


@pytest.mark.parametrize("is_large", [False, True])
def test_each_expert_gets_its_own_orthogonal_update(is_large, monkeypatch):
    if is_large:
        monkeypatch.setattr(orthogonal_updates, "_SMALL_MODEL_ELEMENTS", 0)
        monkeypatch.setattr(orthogonalization, "_BATCH_ELEMENTS", 100)
    start, model, with_muon = (seeded(architectures.experts) for _ in range(3))
    optimizer, muon = torch.optim.SGD(model.parameters(), 0.1), gosgd.MuonAdamW(with_muon, 0.1, weight_decay=0)
    gosgd.orthogonalize(model, optimizer)
    for one, its_optimizer in (model, optimizer), (with_muon, muon):
        backward(one)
        its_optimizer.step()
    assert_close(
        (start.up - model.up).double(), torch.stack([orthogonal(0.1 * one) for one in model.up.grad]), rtol=0, atol=1e-4
    )

    singles = [nn.Parameter(one.clone()) for one in start.up.detach()]
    for single, gradient in zip(singles, model.up.grad, strict=True):
        single.grad = gradient
    torch.optim.Muon(singles, 0.1, weight_decay=0, adjust_lr_fn="match_rms_adamw").step()
    assert (with_muon.up - torch.stack(singles)).norm() < 0.05 * (start.up - with_muon.up).norm()


def test_patterns_override_the_selection():
    options = {"include": ["head"], "exclude": ["a.*"]}
    assert orthogonalized(architectures.head_first, **options) == {"head.weight", "b.weight"}
    assert updated_by_muon(architectures.head_first, **options) == {"head.weight", "b.weight"}
    with pytest.raises(UserError, match="got 'tail' in `include`, which matches no parameter"):
        orthogonalized(architectures.head_first, include=["tail"])


def test_a_loop_may_call_the_parts_of_a_model():
    def run(model):
        model.head(model.b(model.a(inputs()).tanh()).tanh()).square().sum().backward()

    assert orthogonalized(architectures.head_first, run) == {"a.weight", "b.weight"}


def test_a_closure_is_watched_too():
    class OwnStep(torch.optim.SGD):
        def step(self, closure):
            closure()
            super().step()

    trained = []
    for make_optimizer in OwnStep, torch.optim.SGD:
        trained.append(model := seeded(architectures.head_first))
        gosgd.orthogonalize(model, optimizer := make_optimizer(model.parameters(), 0.1))
        optimizer.step(partial(backward, model))
    assert_close(trained[0].state_dict(), trained[1].state_dict())


def tasks():
    def function(m, task):
        return m.first_head(m.body(inputs()).tanh()) if task == 0 else m.second_head(m.neck(m.body(inputs())).tanh())

    return Model(function, first_head=linear(3), second_head=linear(2), body=linear(), neck=linear())


def test_layers_are_decided_when_they_first_run_and_the_hooks_then_go():
    model = tasks()
    optimizer = gosgd.MuonAdamW(model, decay="weights")
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    for task in 0, 0, 1:
        assert model.body._forward_hooks
        backward(model, task)
        optimizer.step()
        scheduler.step()
    assert muon_names(model, optimizer) == {"body.weight", "neck.weight"}
    assert not any(module._forward_hooks or module._forward_pre_hooks for module in model.modules())


@pytest.mark.parametrize("is_frozen", [False, True])
def test_the_hooks_wait_only_briefly_for_a_layer_and_return_when_it_trains(is_frozen):
    model = tasks()
    for layer in model.second_head, model.neck:
        layer.requires_grad_(not is_frozen)
    gosgd.orthogonalize(model, optimizer := torch.optim.SGD(model.parameters(), 0.001))
    for task, steps in (0, 20), (1, 2):
        for _ in range(steps):
            backward(model, task)
            optimizer.step()
        assert not any(module._forward_hooks for module in model.modules())
        model.requires_grad_()
    assert orthogonal_updates.orthogonal_share([optimizer]) == 2 * 64 / sum(map(torch.numel, model.parameters()))


@pytest.mark.parametrize(
    ("name", "version", "shapes"),
    [
        ("head_first", 15, [(8, 8), (8, 8)]),
        ("head_first", 14, [(3, 8), (8, 8)]),
        ("experts", 15, [(8, 3), *3 * [(8, 6)], *3 * [(6, 8)], (8, 8)]),
    ],
)
def test_async_diloco_orthogonalizes_the_hidden_matrices(name, version, shapes, monkeypatch):
    seen = []

    def record(updates):
        seen.append(updates.shape[1:])
        orthogonalization.make_orthogonal(updates)

    monkeypatch.setattr(outer_step, "make_orthogonal", record)
    model = seeded(PLAIN[name][0])
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with selection_of_run(version):
        exchange = gosgd.attach(model, optimizer, method="async_diloco", orthogonalize=True, period=1)
    backward(model)
    optimizer.step()
    first_step = seen.copy()
    exchange.close()
    assert first_step == shapes


def test_a_gradient_that_only_another_process_can_explain_stops_the_job():
    dist.init_process_group("fake", rank=0, world_size=2, store=dist.HashStore())
    try:
        model = tasks()
        optimizer = gosgd.MuonAdamW(model)
        backward(model, 0)
        model.neck.weight.grad = torch.ones(8, 8)
        with pytest.raises(UserError, match=r"got a gradient for neck\.weight, .* list it in `include`"):
            optimizer.step()
    finally:
        dist.destroy_process_group()


def test_a_watched_model_can_be_copied_and_pickled():
    model = nn.Sequential(linear(), nn.Tanh(), linear())
    gosgd.MuonAdamW(model)
    backward(model)
    for duplicate in copy.deepcopy(model), pickle.loads(pickle.dumps(model)):
        assert_close(duplicate(inputs()), model(inputs()))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("name", ["head_first", "experts", "auxiliary_head"])
@pytest.mark.in_ci("head_first")
def test_selection_of_a_compiled_model(name):
    make, hidden = PLAIN[name]
    assert orthogonalized(make, wrap=partial(torch.compile, backend="aot_eager", fullgraph=True)) == set(hidden.split())
    torch.compiler.reset()


@pytest.mark.parametrize("version", [14, 15])
def test_a_loaded_state_of_muon_keeps_its_selection(version):
    model = seeded(architectures.experts)
    with selection_of_run(version):
        optimizer = gosgd.MuonAdamW(model, decay="weights")
    backward(model)
    optimizer.step()
    resumed = copy.deepcopy(model)
    resumed_optimizer = gosgd.MuonAdamW(resumed, decay="weights")
    resumed_optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    for one, its_optimizer in (model, optimizer), (resumed, resumed_optimizer):
        backward(one)
        its_optimizer.step()
    assert_close(resumed.state_dict(), model.state_dict(), rtol=0, atol=0)
    assert muon_names(model, optimizer) == (
        {"head.weight"} if version == 14 else {"first.weight", "router", "up", "down"}
    )
