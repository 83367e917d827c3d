"""Orthogonalized updates on a GPU."""

import copy
from functools import partial

import pytest
import torch
from support.architectures import PLAIN, seeded
from support.orthogonal_training import network, samples, step_by_svd
from torch import nn
from torch._dynamo.testing import CompileCounterWithBackend
from torch.nn.functional import cross_entropy

import gosgd
from gosgd.configs import load
from gosgd.gossip.weights import orthogonal_updates
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import ImageConfig
from gosgd.trainers.data.map_style_dataset import MapStyleData
from gosgd.trainers.data.sampling.samples import RawData, TensorSource
from gosgd.trainers.solo import SoloTrainer

pytestmark = pytest.mark.gpu


@pytest.mark.parametrize("small_model_elements", [0, 1 << 18], ids=["in_batches", "at_once"])
def test_scaled_steps_agree_with_the_svd_and_need_no_synchronization(monkeypatch, small_model_elements):
    monkeypatch.setattr(orthogonal_updates, "_SMALL_MODEL_ELEMENTS", small_model_elements)
    model, reference = network().to("cuda:0"), network()
    optimizer, plain = (torch.optim.AdamW(one.parameters(), 0.01, fused=True) for one in (model, reference))
    gosgd.orthogonalize(model, optimizer)
    x, labels = (tensor.to("cuda:0") for tensor in samples())
    scaler = torch.GradScaler("cuda")
    try:
        for factor in (torch.inf, 1.0, torch.inf):
            optimizer.zero_grad()
            scaler.scale(factor * cross_entropy(model(x), labels)).backward()
            scaler.step(optimizer)
            scaler.update()
            torch.cuda.set_sync_debug_mode("error")  # the first step has created the state
    finally:
        torch.cuda.set_sync_debug_mode("default")
    cross_entropy(reference(x.cpu()), labels.cpu()).backward()
    step_by_svd(reference, plain.step, 0.01 * 0.01)
    update = reference[2].weight - network()[2].weight
    assert (model[2].weight.cpu() - reference[2].weight).norm() < 0.2 * update.norm()  # the iteration uses bfloat16


FURTHER_CASES = ("checkpointed", True), ("reentrant", False), ("experts", True)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize(
    ("name", "is_compiled"),
    [("checkpointed", False), *(pytest.param(*case, marks=pytest.mark.nightly) for case in FURTHER_CASES)],
)
def test_muon_decides_in_the_first_step_of_a_start_or_a_resume_and_then_never_waits(name, is_compiled, monkeypatch):
    backend = CompileCounterWithBackend("aot_eager")  # the emulator has no Triton
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend=backend))
    make, hidden = PLAIN[name]
    settings = ["optimizer={name: muon}", f"train={{steps: 8, grad_accum_steps: 2, clip: 1, compile: {is_compiled}}}"]
    run = load("digits", settings, RunConfig).config
    images = torch.randint(256, (128, 1, 5, 8), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
    source = TensorSource(images, torch.arange(128) % 3)

    def trainer():
        model = nn.Sequential(nn.Flatten(1, 2), seeded(make), nn.Flatten()).to("cuda:0")
        data = MapStyleData(RawData(source, source, 3), ImageConfig(batch_size=4)).to("cuda:0")
        return SoloTrainer(run, model, data.batches(rank=0, world_size=1, seed=0), torch.device("cuda:0"))

    def train(local, steps):
        local.step_at(steps[0])
        assert not any(module._forward_hooks or module._forward_pre_hooks for module in local.bare_model.modules())
        graphs = backend.frame_count
        torch.cuda.set_sync_debug_mode("error")
        try:
            for step in steps[1:]:
                local.step_at(step)
        finally:
            torch.cuda.set_sync_debug_mode("default")
        assert backend.frame_count == graphs == is_compiled
        named = local.bare_model[1].named_parameters()
        assert {key for key, one in named if "momentum_buffer" in local.optimizer.state[one]} == set(hidden.split())

    first, resumed = trainer(), trainer()
    train(first, range(3))
    resumed.bare_model.load_state_dict(first.bare_model.state_dict())
    resumed.state.load_state_dict(copy.deepcopy(first.state.state_dict()))
    for local in first, resumed:
        train(local, range(3, 6))
    torch.testing.assert_close(resumed.bare_model.state_dict(), first.bare_model.state_dict(), rtol=0, atol=0)
    torch.compiler.reset()
