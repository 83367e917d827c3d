"""`gosgd.orthogonalize` changes the updates of hidden matrices as an SVD would, and nothing else."""

import copy
import gc
import os
import subprocess
import sys
import weakref
from functools import partial

import pytest
import torch
import torch.distributed as dist
from support.loops import Sam
from support.orthogonal_training import backward, network, orthogonal, step_by_svd
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module
from torch.optim import SGD, Adam, AdamW, Optimizer, RMSprop
from torch.testing import assert_close

import gosgd
from benchmarks.common.worker_threads import pass_time, run_workers, start
from gosgd.gossip.weights import orthogonal_updates
from gosgd.gossip.weights.learning_rate_scaling import LearningRateScaling
from gosgd.utils.errors import UserError


class NormalizedDescent(Optimizer):
    """Couples all tensors through the global gradient norm, so it cannot update them in batches."""

    def __init__(self, parameters, lr, weight_decay):
        super().__init__(parameters, {"lr": lr, "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self, closure=None):
        with torch.enable_grad():
            loss = closure and closure()
        (group,) = self.param_groups
        norm = nn.utils.get_total_norm([tensor.grad for tensor in group["params"]])
        for tensor in group["params"]:
            tensor.mul_(1 - group["lr"] * group["weight_decay"]).sub_(group["lr"] * tensor.grad / norm)
        return loss


class Subclass(AdamW):
    def step(self, closure=None):
        return super().step(closure)


adamw = partial(AdamW, lr=0.01, weight_decay=0.5)
OPTIMIZERS = {  # with the fraction by which a step decays the weights
    "adamw": (adamw, 0.005),
    "fused": (partial(adamw, fused=True), 0.005),
    "tensor_lr": (partial(adamw, lr=torch.tensor(0.01), fused=True), 0.005),
    "subclass": (partial(Subclass, lr=0.01, weight_decay=0.5), 0.005),
    "adam": (partial(Adam, lr=0.01, weight_decay=0.5), 0),
    "rmsprop": (partial(RMSprop, lr=0.003, weight_decay=0.5), 0),
    "sgd": (partial(SGD, lr=0.1, weight_decay=0.1), 0.01),
    "momentum": (partial(SGD, lr=0.1, momentum=0.9, fused=True), 0),
    "coupled": (partial(NormalizedDescent, lr=0.1, weight_decay=0.1), 0.01),
}


@pytest.fixture(params=["at_once", "in_batches"])
def either_size(request, monkeypatch):
    if request.param == "in_batches":
        monkeypatch.setattr(orthogonal_updates, "_SMALL_MODEL_ELEMENTS", 0)


def orthogonalized(make_optimizer=adamw, model=None):
    model = network() if model is None else model
    optimizer = make_optimizer(model.parameters())
    gosgd.orthogonalize(model, optimizer)
    return model, optimizer


def train(model, step, steps=range(3)):
    for seed in steps:
        backward(model, seed)
        step()
    return model.state_dict()


def by_svd(make_optimizer=adamw, decay=0.005):
    model = network()
    return train(model, partial(step_by_svd, model, make_optimizer(model.parameters()).step, decay))


def assert_near(actual, expected):
    assert_close(actual, expected, rtol=0, atol=5e-5)


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_training_agrees_with_the_svd(either_size, name):
    model, optimizer = orthogonalized(OPTIMIZERS[name][0])
    assert_near(train(model, optimizer.step), by_svd(*OPTIMIZERS[name]))
    assert all(parameter.grad is not None for parameter in model.parameters())


@pytest.mark.parametrize("shape", [(16, 48), (48, 16), (16, 4, 3, 3)])
def test_update_is_the_polar_factor_within_the_error_of_the_iteration(shape):
    torch.manual_seed(0)
    layer = nn.Linear(*shape[::-1]) if len(shape) == 2 else nn.Conv2d(4, 16, 3).to(memory_format=torch.channels_last)
    _, optimizer = orthogonalized(partial(SGD, lr=1.0), nn.Sequential(layer, nn.Linear(2, 2)))
    before = layer.weight.detach().clone()
    layer.weight.grad = (torch.randn(shape).transpose(0, -1) * torch.logspace(0, -1.5, shape[0])).transpose(0, -1)
    optimizer.step()
    update, exact = before - layer.weight.detach(), orthogonal(layer.weight.grad, is_exact=True)
    assert_close(update.double(), orthogonal(layer.weight.grad), rtol=0, atol=1e-4)
    # Five iterations leave singular values between about 0.7 and 1.2.
    assert (update - exact).norm() < 0.25 * exact.norm() < (layer.weight.grad - exact).norm()


def test_embeddings_output_layers_and_vectors_keep_their_updates():
    def changed_parameters(is_orthogonalized):
        torch.manual_seed(0)
        models = [nn.Sequential(nn.Embedding(5, 4), nn.Linear(4, 4), nn.LayerNorm(4), nn.Linear(4, 5)) for _ in "ab"]
        optimizers = [adamw(model.parameters()) for model in models]
        if is_orthogonalized:
            gosgd.orthogonalize(models, optimizers)
        for model, optimizer in zip(models, optimizers, strict=True):
            model(torch.arange(5)).square().sum().backward()
            optimizer.step()
        return nn.ModuleList(models).state_dict()

    plain, changed = changed_parameters(False), changed_parameters(True)
    assert [name for name in plain if not torch.equal(plain[name], changed[name])] == ["0.1.weight", "1.1.weight"]


@pytest.mark.parametrize(
    "make_optimizer",
    [
        adamw,
        partial(torch.optim.Adafactor, weight_decay=0.5),
        partial(SGD, lr=0.01, weight_decay=0.01, momentum=0.9),
        partial(SGD, lr=0.01, weight_decay=0.01, momentum=0.9, nesterov=True),
        partial(SGD, lr=0.01, weight_decay=0.01, momentum=0.9, dampening=0.5),
    ],
)
def test_weights_without_a_loss_gradient_decay_as_without_orthogonalization(either_size, make_optimizer):
    plain = network()
    for model, optimizer in (pair := orthogonalized(make_optimizer)), (plain, make_optimizer(plain.parameters())):
        for _ in range(6):
            backward(model, scale=lambda loss: 0 * loss)
            optimizer.step()
    assert (plain[2].weight - network()[2].weight).abs().max() > 5e-4
    assert_close(pair[0].state_dict(), plain.state_dict(), rtol=0, atol=5e-6)


def test_frozen_and_unused_matrices_stay_unchanged_until_they_are_trained(either_size):
    model, reference = network(), network()
    model[0].requires_grad_(False)
    model, optimizer = orthogonalized(model=model)
    backward(model)
    model[2].weight.grad = None
    optimizer.step()
    assert torch.equal(model[0].weight, reference[0].weight) and torch.equal(model[2].weight, reference[2].weight)

    reference.load_state_dict(model.requires_grad_().state_dict())
    plain = adamw(reference.parameters())
    plain.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    assert_near(train(model, optimizer.step), train(reference, partial(step_by_svd, reference, plain.step, 0.005)))


@pytest.mark.parametrize("name", ["adamw", "fused", "coupled"])
def test_gradient_scaling_changes_nothing_and_skips_overflows(either_size, name):
    model, optimizer = orthogonalized(OPTIMIZERS[name][0])
    scaler = torch.GradScaler("cpu")
    for seed in range(3):
        for factor in (torch.inf, 1.0):
            before = copy.deepcopy(model.state_dict())
            backward(model, seed, lambda loss, factor=factor: scaler.scale(loss * factor))
            scaler.step(optimizer)
            scaler.update()
            assert torch.equal(model[2].weight, before["2.weight"]) == (factor != 1)
    assert_near(model.state_dict(), by_svd(*OPTIMIZERS[name]))


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_16_bit_weights_are_exact_up_to_their_rounding(either_size, dtype):
    make_optimizer, reference = partial(SGD, lr=1.0, weight_decay=0.01), network().to(dtype)
    model, optimizer = orthogonalized(make_optimizer, network().to(dtype))
    step = partial(step_by_svd, reference, make_optimizer(reference.parameters()).step, 0.01)
    expected = train(reference, step, range(1))
    assert_close(train(model, optimizer.step, range(1)), expected, rtol=torch.finfo(dtype).eps, atol=1e-5)


@pytest.mark.parametrize("name", ["adamw", "subclass", "coupled"])
@pytest.mark.parametrize("keyword", [False, True])
def test_closure_runs_once_and_may_load_weights(either_size, name, keyword):
    model, optimizer = orthogonalized(OPTIMIZERS[name][0])
    nn.init.zeros_(model[2].weight)
    losses = []

    def closure():
        if not losses:
            model.load_state_dict(network().state_dict())
        losses.append(backward(model, len(losses)))
        return losses[-1]

    for _ in range(3):
        assert (optimizer.step(closure=closure) if keyword else optimizer.step(closure)) is losses[-1]
    assert_near(model.state_dict(), by_svd(*OPTIMIZERS[name]))


def test_a_wrapper_is_orthogonalized_in_its_base_optimizer_and_only_once():
    model, optimizer = orthogonalized(Sam)
    gosgd.orthogonalize(model, optimizer)
    assert_near(train(model, optimizer.base.step), by_svd(partial(SGD, lr=0.1, momentum=0.9), 0))


def test_updates_of_muon_are_left_alone():
    model, plain = network(), network()
    _, optimizer = orthogonalized(lambda _: gosgd.MuonAdamW(model), model)
    assert_close(train(model, optimizer.step), train(plain, gosgd.MuonAdamW(plain).step), rtol=0, atol=0)


def test_a_compensated_learning_rate_scales_update_and_decay(either_size):
    model, optimizer = orthogonalized()
    LearningRateScaling(lambda: 3.0).attach(optimizer)
    assert_near(train(model, optimizer.step), by_svd(partial(adamw, lr=0.03), 0.015))


def test_state_dict_of_the_optimizer_is_enough_to_resume():
    make_optimizer = partial(SGD, lr=0.1, momentum=0.9, weight_decay=0.01)
    model, optimizer = orthogonalized(make_optimizer)
    train(model, optimizer.step)
    resumed, new_optimizer = orthogonalized(make_optimizer, copy.deepcopy(model))
    new_optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    assert_close(train(resumed, new_optimizer.step), train(model, optimizer.step), rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.in_ci("at_once")
def test_model_and_step_can_be_compiled(either_size):
    model, optimizer = orthogonalized(model=torch.compile(network(), backend="eager"))
    train(model, torch.compile(optimizer.step, backend="eager"))
    torch.compiler.reset()
    assert_near(model._orig_mod.state_dict(), by_svd())


@pytest.mark.slow
@pytest.mark.parametrize("when", ["before_attach", "after_attach"])
def test_gosgd_merges_and_sends_are_not_part_of_the_update(either_size, when):
    """The workers differ in speed, so compensation scales their learning rates."""
    factors = set()

    class BySvd(AdamW):
        def step(self):
            factors.add(self.param_groups[0]["lr"] / 0.01)
            step_by_svd(self.model, partial(plain_step, self), 0.5 * self.param_groups[0]["lr"])

    def work(job, when):
        model = network()
        optimizer = adamw(model.parameters()) if when else BySvd(model.parameters(), 0.01, weight_decay=0.5)
        optimizer.model = model
        if when == "before_attach":
            gosgd.orthogonalize(model, optimizer)
        with gosgd.attach(model, optimizer, job=job, rho=1.0) as exchange:
            if when == "after_attach":
                gosgd.orthogonalize(model, optimizer)
            start(exchange)
            for step in range(12):
                pass_time(exchange)
                backward(model, 100 * job.rank + step)
                optimizer.step()
            return copy.deepcopy(model.state_dict())

    plain_step = type(adamw(network().parameters())).step.__wrapped__
    actual, expected = (run_workers(3, partial(work, when=one), step_time=[1, 1.3, 2.1]) for one in (when, None))
    assert_close(actual, expected, rtol=0, atol=3e-4)
    assert max(abs(factor - 1) for factor in factors) > 0.05


MEMORY = """
import torch, gosgd
from support.peak_memory import peak_rise

def rise(layers):
    model = torch.nn.Sequential(*(torch.nn.Linear(256, 256, bias=False) for _ in range(layers + 1)))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    model(torch.randn(256)).sum().backward()
    optimizer.step()
    return peak_rise(lambda: (gosgd.orthogonalize(model, optimizer), optimizer.step())) / (layers * 4 * 256 * 256)

torch.set_num_threads(1)
rise(24)  # the first matrix products load code
print(rise(24))
"""


@pytest.mark.slow
def test_extra_memory_is_below_one_copy_of_the_hidden_matrices():
    variables = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    copies = subprocess.run([sys.executable, "-c", MEMORY], env=variables, capture_output=True, text=True, check=False)
    assert copies.returncode == 0, copies.stderr
    assert 0.1 < float(copies.stdout) < 0.8


@pytest.mark.slow
def test_a_sharded_model_is_rejected():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        with pytest.raises(UserError, match="got a sharded model"):
            orthogonalized(model=parallelize_module(network(), init_device_mesh("cpu", (1,)), {"2": ColwiseParallel()}))
    finally:
        dist.destroy_process_group()


def test_the_optimizer_can_be_garbage_collected():
    model, optimizer = orthogonalized()
    train(model, optimizer.step)
    reference = weakref.ref(optimizer)
    del optimizer
    gc.collect()
    assert reference() is None


@pytest.mark.parametrize(
    ("model", "make_optimizer", "message"),
    [
        (lambda: nn.Linear(4, 4), adamw, "without hidden weight matrices"),
        (network, lambda parameters: adamw(list(parameters)[-2:]), "without hidden weight matrices"),
        (network, torch.optim.LBFGS, "got L-BFGS"),
        (network, list, "got the optimizer Parameter"),
        (lambda: nn.Sequential(nn.LazyLinear(4), nn.Linear(4, 4)), adamw, "lazy parameters"),
    ],
)
def test_training_that_cannot_be_orthogonalized_is_rejected(model, make_optimizer, message):
    with pytest.raises(UserError, match=message):
        orthogonalized(make_optimizer, model())
