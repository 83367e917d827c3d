"""`train.freeze_batch_norm` keeps running statistics constant."""

import copy

import pytest
import torch
from safetensors.torch import load_file, save_file
from support.commands import main
from test_precision import Same
from torch import nn

from gosgd.configs import load
from gosgd.regularizers import MeanSquare
from gosgd.trainers import data
from gosgd.trainers.config import RunConfig
from gosgd.trainers.local_step.components import build_model
from gosgd.trainers.optim.parameter_patterns import freeze, freeze_batch_norm
from gosgd.trainers.solo import SoloTrainer
from gosgd.utils.errors import UserError


def network():
    return nn.Sequential(*(nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3, affine=at != 1)) for at in range(3)))


@pytest.mark.parametrize(("patterns", "blocks"), [([], [0, 1, 2]), (["0"], [0]), (["[01].*"], [0, 1]), (["1"], [1])])
def test_frozen_batch_norm_step_matches_pytorch_eval_mode(patterns, blocks):
    model, x, y = network(), torch.randn(6, 3), torch.arange(6) % 3
    freeze(model, patterns)
    expected = copy.deepcopy(model)
    for block in blocks:
        expected[block].eval()
    nn.functional.cross_entropy(expected(x), y).backward()
    torch.optim.SGD(expected.parameters(), 0.1, weight_decay=0.1).step()

    freeze_batch_norm(model, patterns)
    run = load("digits", ["train.steps=1", "optimizer={name: sgd, lr: 0.1, weight_decay: 0.1}"], RunConfig).config
    SoloTrainer(run, model, Same(x, y), x.device).step_at(0)
    torch.testing.assert_close(model.state_dict(), expected.state_dict())


def test_patterns_that_select_no_batch_normalization_are_rejected():
    with pytest.raises(UserError, match=r"such as '0\.1'"):
        freeze_batch_norm(network(), ["0.0"])


def test_lazy_layers_are_rejected():
    with pytest.raises(UserError, match="lazy layer"):
        freeze_batch_norm(nn.Sequential(nn.LazyBatchNorm1d()), [])


def test_a_frozen_layer_is_still_regularized():
    model = network()
    freeze_batch_norm(model, [])
    regularizer = MeanSquare(model, layers=["0.1"], at="layer")
    model(torch.randn(6, 3))
    assert regularizer(torch.zeros(6)) > 0


JOBS = {
    "persyn": ["exchange={method: persyn, tau: 2}", "run.workers=3"],
    "quantized": ["exchange={method: gosgd, rho: 1, compress: bfloat16}", "run.workers=2"],
    "balanced": ["exchange={method: balanced_sync}", "run.workers=2", "train.precision=bf16"],
    "replicated": ["train.replicate=2", "run.workers=1"],
    "sharded": ["train.shard=2", "run.workers=1"],
}


@pytest.mark.slow
@pytest.mark.parametrize("name", JOBS)
@pytest.mark.in_ci("persyn")
def test_running_stats_stay_constant_across_exchange_evaluation_and_resume(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    settings = ["model.filters=[16]", "model.hidden=[4]", "run.eval_every=2", "run.tensorboard=false", "run.dir=run"]
    run = load("digits", settings, RunConfig).config
    initial = build_model(run, data.build(run.data)).state_dict()
    initial |= {key: torch.rand_like(value) + 0.5 for key, value in initial.items() if "running" in key}
    save_file(initial, "initial.safetensors")
    settings += ["train.init_from=initial.safetensors", "train.freeze=[features]", "train.freeze_batch_norm=true"]
    for steps in (4, 8):
        assert main(["train", "digits", *settings, *JOBS[name], f"train.steps={steps}", "--resume", "auto"]) == 0
    for key, value in load_file("run/final/model.safetensors").items():
        if key.startswith("features") or "running" in key:
            assert torch.equal(value, initial[key]) == key.startswith("features"), key
