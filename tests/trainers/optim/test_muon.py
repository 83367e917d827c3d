"""Muon with AdamW: agreement with torch, the split of the parameters, loss scaling, hooks and configuration."""

import copy
import logging

import pytest
import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook

import gosgd
from gosgd import MuonAdamW
from gosgd.configs import load
from gosgd.gossip.weights import orthogonalization
from gosgd.launch.jobs.memory_check import _optimizer_state_bytes
from gosgd.trainers.config import RunConfig
from gosgd.trainers.models.gpt import Gpt, GptConfig
from gosgd.trainers.optim.muon import MuonConfig
from gosgd.trainers.optim.optimizers import AdamWConfig, build, param_group_options, restore
from gosgd.utils.errors import UserError

BLOCK = ["attention.input", "attention.output", "mlp.input", "mlp.output"]


def small_gpt():
    torch.manual_seed(0)
    return Gpt(GptConfig(layers=2, heads=2, width=16), context=4, vocabulary=11)


def hidden_matrices(model, exclude=()):
    """Return what Muon would update before it has seen a forward pass."""
    groups = MuonAdamW(model, exclude=exclude).param_groups
    return {name: model.get_parameter(name) for group in groups if group["muon"] for name in group["selected"]}


def set_gradients(model, step, factor=1.0):
    generator = torch.Generator().manual_seed(step)
    for parameter in model.parameters():
        parameter.grad = factor * torch.randn(parameter.shape, generator=generator)


def train(model, *optimizers, steps=range(3)):
    for step in steps:
        set_gradients(model, step)
        for optimizer in optimizers:
            optimizer.step()


def assert_equal(one, other):
    torch.testing.assert_close(one.state_dict(), other.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_updates_agree_with_the_muon_and_adamw_of_torch(dtype, monkeypatch):
    monkeypatch.setattr("gosgd.trainers.optim.muon.iteration_dtype", lambda device: dtype)  # bfloat16 as on GPUs
    start, ours, theirs = small_gpt(), small_gpt(), small_gpt()
    options = {"lr": 0.01, "weight_decay": 5.0}
    config = MuonConfig(**options, beta1=0.8, beta2=0.9, eps=0.1, momentum=0.7, adamw_lr_factor=0.5, decay="weights")
    train(ours, build(config, ours.parameters(), ours))
    hidden = hidden_matrices(theirs)
    vectors = [parameter for parameter in theirs.parameters() if parameter.ndim == 1]
    groups = [{"params": [theirs.tokens.weight, theirs.positions.weight]}, {"params": vectors, "weight_decay": 0.0}]
    train(
        theirs,
        torch.optim.Muon(hidden.values(), momentum=0.7, adjust_lr_fn="match_rms_adamw", **options),
        torch.optim.AdamW(groups, lr=0.005, betas=(0.8, 0.9), eps=0.1, weight_decay=5.0),
    )
    for name, expected in theirs.named_parameters():
        error = (ours.get_parameter(name) - expected).norm() / (expected - start.get_parameter(name)).norm()
        # Muon's 15 matrix products are each rounded to bfloat16's 8 bits of precision.
        assert error < (0.04 if name in hidden else 1e-4), name


def test_batched_orthogonalization_matches_unbatched(monkeypatch):
    together, apart = small_gpt(), small_gpt()
    train(together, MuonAdamW(together))
    monkeypatch.setattr(orthogonalization, "_BATCH_ELEMENTS", 1)
    train(apart, MuonAdamW(apart))
    torch.testing.assert_close(together.state_dict(), apart.state_dict())


def test_matrix_with_missing_or_zero_gradient_is_unchanged():
    model, before = small_gpt(), small_gpt()
    set_gradients(model, 0, factor=0.0)
    model.blocks[0].mlp.input.weight.grad = None
    MuonAdamW(model, weight_decay=0.0).step()
    assert_equal(model, before)


def test_muon_selects_only_transformer_block_matrices_of_gpt(caplog):
    model = small_gpt()
    assert list(hidden_matrices(model)) == [f"blocks.{at}.{name}.weight" for at in (0, 1) for name in BLOCK]
    assert list(hidden_matrices(model, ["blocks.0", "*.attention", "*.input.weight"])) == ["blocks.1.mlp.output.weight"]
    with caplog.at_level(logging.INFO, "gosgd"):
        MuonAdamW(model)
    assert caplog.messages[-1] == (
        "muon: Muon updates 8 hidden matrices with 6,144 parameters (89.9%), AdamW 20 tensors with 688"
    )


def test_muon_excludes_convolutions_adapters_frozen_weights_and_output_layer():
    layers = {
        "convolution": nn.Conv2d(1, 2, 3),
        "attention": nn.MultiheadAttention(4, 1),
        "recurrent": nn.GRU(4, 4),
        "frozen": nn.Linear(4, 4).requires_grad_(False),
        "lora_A": nn.Linear(4, 2),
        "head": nn.Linear(4, 2),
        "embedding": nn.Embedding(3, 4),
    }
    assert list(hidden_matrices(nn.ModuleDict(layers))) == [
        "attention.in_proj_weight",
        "attention.out_proj.weight",
        "recurrent.weight_ih_l0",
        "recurrent.weight_hh_l0",
    ]


def test_muon_selects_transformers_conv1d_weights_and_excludes_lm_head():
    transformers = pytest.importorskip("transformers")
    config = transformers.GPT2Config(vocab_size=11, n_embd=4, n_layer=1, n_head=1, tie_word_embeddings=False)
    model = transformers.GPT2LMHeadModel(config)
    conv1d = type(model.transformer.h[0].mlp.c_fc)
    model.later = type("FSDPConv1D", (conv1d,), {})(4, 4)  # `fully_shard` gives a module such a subclass
    block = [f"transformer.h.0.{name}.weight" for name in ("attn.c_attn", "attn.c_proj", "mlp.c_fc", "mlp.c_proj")]
    assert list(hidden_matrices(model)) == [*block, "later.weight"]


def test_a_model_without_hidden_matrices_is_trained_by_adamw_with_a_warning(caplog):
    ours = nn.Linear(3, 2)
    theirs = copy.deepcopy(ours)
    train(ours, MuonAdamW(ours))
    train(theirs, torch.optim.AdamW(theirs.parameters(), fused=True))
    assert_equal(ours, theirs)
    assert [record.levelname for record in caplog.records] == ["WARNING"]


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda model: MuonAdamW(model.parameters()), "got parameters, expected the model"),
        (lambda model: MuonAdamW(model, exclude="head"), "got 'head' .* matches no parameter, .* 'classifier.weight'"),
        (lambda model: MuonAdamW(model, momentum=1), "got momentum=1, expected 0 <= momentum < 1"),
        (lambda model: MuonAdamW(model, lr=-1), "got lr=-1, expected 0 <= lr"),
        (lambda model: MuonAdamW(model, decay="some"), "got decay='some', expected 'all' or 'weights'"),
        (lambda model: MuonAdamW([{"params": model.parameters(), "muon": True}]), r"shape \(48,\) .* only matrices"),
        (lambda model: MuonAdamW([{"params": model.parameters()}], exclude=["tokens"]), "pass the model"),
    ],
)
def test_invalid_muon_options_are_rejected(make, message):
    with pytest.raises(UserError, match=message):
        make(small_gpt())


def test_a_sparse_gradient_is_rejected():
    model = nn.Embedding(3, 2, sparse=True)
    model(torch.tensor([1])).sum().backward()
    with pytest.raises(UserError, match="got a sparse gradient"):
        MuonAdamW(model).step()


@pytest.mark.parametrize("unscaled_before", [False, True])
def test_loss_scaling_matches_unscaled_training_and_skips_overflow_steps(unscaled_before):
    plain, scaled = small_gpt(), small_gpt()
    train(plain, MuonAdamW(plain), steps=[1, 3])
    optimizer, scaler = MuonAdamW(scaled), torch.amp.GradScaler("cpu", init_scale=64.0)
    for step in range(4):
        set_gradients(scaled, step, factor=scaler.scale(torch.tensor(1.0)))
        if step % 2 == 0:
            scaled.blocks[0].mlp.input.weight.grad[0, 0] = torch.inf
        if unscaled_before:
            scaler.unscale_(optimizer)
        scaler.step(optimizer)
        scaler.update()
    torch.testing.assert_close(scaled.state_dict(), plain.state_dict())


def test_step_avoids_device_sync_and_keeps_only_momentum_buffer_per_matrix():
    model = small_gpt().to("meta")
    for parameter in model.parameters():
        parameter.grad = torch.empty_like(parameter)
    matrices = list(hidden_matrices(model).values())
    optimizer = MuonAdamW([{"params": matrices, "muon": True}])
    optimizer.grad_scale, optimizer.found_inf = torch.empty(2, device="meta")
    optimizer.step()
    assert [list(optimizer.state[matrix]) for matrix in matrices] == [["momentum_buffer"]] * 8


def test_optimizer_hooks_and_exchange_run_once_per_step(monkeypatch):
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "GOSGD_JOB"):
        monkeypatch.delenv(name, raising=False)
    attached, plain = small_gpt(), small_gpt()
    train(plain, MuonAdamW(plain))
    torch.optim.AdamW(plain.parameters())  # creating an instance wraps `AdamW.step`, so that it calls hooks from now on
    optimizer, calls = MuonAdamW(attached), []
    optimizer.register_step_pre_hook(lambda *_: calls.append("before"))
    with register_optimizer_step_post_hook(lambda *_: calls.append("after")), gosgd.attach(attached, optimizer):
        train(attached, optimizer)
    assert calls == ["before", "after"] * 3
    assert_equal(attached, plain)


def test_optimizer_state_is_not_restored_if_excluded_matrices_change():
    model = small_gpt()
    first, same, other = (MuonAdamW(model, exclude=[f"blocks.0.mlp.{name}"]) for name in ("input", "input", "output"))
    train(model, first)
    assert restore(same, first.state_dict(), param_group_options(first), param_group_options(same))
    assert not restore(other, first.state_dict(), param_group_options(first), param_group_options(other))


RECIPE = """
name: own
exchange: {method: none}
data: {name: digits}
model: {name: mlp}
optimizer: {name: muon, lr: 0.02, beta2: 0.95, weight_decay: 0.1, decay: weights, adamw_lr_factor: 2, exclude: [head]}
train: {steps: 1}
"""


@pytest.mark.parametrize("name", ["adamw", "adam", "sgd", "qhm"])
def test_an_override_replaces_muon_by_another_optimizer(name, tmp_path):
    (tmp_path / "run.yaml").write_text(RECIPE)
    config = load(tmp_path / "run.yaml", [f"optimizer.name={name}"], RunConfig).config.optimizer
    assert (config.name, config.lr, config.weight_decay, config.decay) == (name, 0.02, 0.1, "weights")


def test_muon_has_every_option_of_adamw_with_its_default():
    assert MuonConfig().model_dump().items() >= (AdamWConfig().model_dump() | {"name": "muon"}).items()


def test_the_memory_estimate_equals_the_state_after_a_step(tmp_path):
    (tmp_path / "run.yaml").write_text(RECIPE)
    run = load(tmp_path / "run.yaml", ["optimizer.exclude=[blocks.0]"], RunConfig).config
    model = small_gpt()
    optimizer = build(run.optimizer, model.parameters(), model)
    train(model, optimizer)
    used = sum(value.nbytes for state in optimizer.state.values() for value in state.values())
    assert _optimizer_state_bytes(run, model.parameters(), model) == used
    assert _optimizer_state_bytes(run, model.parameters()) > used
