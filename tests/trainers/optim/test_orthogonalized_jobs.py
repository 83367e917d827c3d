"""`train.orthogonalize` in the built-in trainer and in a loop, against one process that uses the SVD."""

import json
import shlex
from functools import partial
from pathlib import Path

import pytest
import torch
import yaml
from support.commands import main
from support.loop_jobs import summary, train, weights
from support.orthogonal_training import backward, network, orthogonal, step_by_svd

from gosgd import METHODS

pytestmark = pytest.mark.slow
STEPS = 6
COMMON = {
    "name": "job",
    "exchange": {"method": "fully_sync"},
    "train": {"steps": STEPS, "orthogonalize": True},
    "run": {"workers": 1, "tensorboard": False},
}
SECTIONS = {
    "loop.yaml": {"loop": {"name": "support.orthogonal_training:loop", "batch_size": 48}},
    "built_in.yaml": {
        "data": {"name": "support.orthogonal_training:datasets", "batch_size": 48},
        "model": {"name": "support.orthogonal_training:network"},
        "optimizer": {"name": "adamw", "lr": 0.01, "weight_decay": 0.5},
    },
}


@pytest.fixture(autouse=True)
def jobs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, sections in SECTIONS.items():
        Path(name).write_text(yaml.dump(COMMON | sections))


def assert_trained_on_whole_batches(run):
    model = network()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, weight_decay=0.5)
    for _ in range(STEPS):
        backward(model)
        step_by_svd(model, optimizer.step, 0.005)
    torch.testing.assert_close(weights(run), model.state_dict(), rtol=0, atol=2e-4)


nightly = partial(pytest.param, marks=pytest.mark.nightly)


@pytest.mark.parametrize(
    ("job", "settings"),
    [
        ("built_in.yaml", "exchange.method=gosgd train.replicate=2"),
        ("loop.yaml", "exchange.method=gosgd train.replicate=2"),
        nightly("built_in.yaml", "run.workers=2 data.batch_size=24"),
        nightly("built_in.yaml", "run.workers=2 data.batch_size=24 exchange.method=balanced_sync"),
        nightly("built_in.yaml", "data.batch_size=24 train.grad_accum_steps=2 exchange.method=async_diloco"),
    ],
)
@pytest.mark.in_ci("built_in.yaml-exchange.method=gosgd*")
def test_job_has_the_weights_of_one_process(job, settings):
    train("run", *settings.split(), job=job)
    assert_trained_on_whole_batches("run")


@pytest.mark.nightly
@pytest.mark.parametrize(
    "exchange",
    [
        *(name for name in METHODS.names() if name not in ("easgd", "balanced_sync")),
        "easgd, tau: 2",
        "easgd, tau: 2, mode: async",
        "matrix, rule: 'gosgd:GradientTracking'",
        "gosgd, compress: int8",
    ],
)
def test_every_method_moves_the_final_model_along_the_orthogonal_factor(exchange):
    """Both workers compute the gradient of all samples, which hardly changes in these small steps."""
    settings = "run.workers=2", "train.sampling=independent", "optimizer={name: sgd, lr: 0.03}", "train.precision=fp16"
    train("run", f"exchange={{method: {exchange}}}", *settings, job="built_in.yaml")
    model = network()
    backward(model)
    progress, gradient = model[2].weight.detach() - weights("run")["2.weight"], model[2].weight.grad
    cosines = [
        torch.cosine_similarity(progress.flatten(), one.flatten(), 0) for one in (gradient, orthogonal(gradient))
    ]
    assert cosines[1] > max(0.8, cosines[0] + 0.1)


def test_resumed_job_has_the_weights_of_one_process():
    settings = "run.workers=2", "loop.batch_size=24", "--resume=auto"
    train("run", *settings, "loop.stop_at=1")
    assert not Path("run/final/model.safetensors").exists() or summary("run")["steps"] < STEPS
    train("run", *settings, "loop.stop_at=null")
    assert_trained_on_whole_batches("run")


def test_gosgd_can_be_replayed_but_averaged_gradients_need_recorded_updates(capfd):
    settings = "run.workers=2", "data.batch_size=8", "exchange.trace=events", "optimizer={name: sgd}"
    train("gossip", "exchange={method: gosgd, rho: 1}", *settings, job="built_in.yaml")
    assert main(["replay", "gossip"]) == 0
    train("ddp", *settings, job="built_in.yaml")
    assert main(["replay", "ddp"]) == 2
    assert "train with exchange.trace: updates" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("train.shard=2", "train.orthogonalize: got true with shard=2"),
        ("model=" + json.dumps({"name": "mlp", "hidden": []}), "without hidden weight matrices"),
    ],
    ids=["shard", "linear_model"],
)
def test_job_is_rejected_before_anything_is_written(setting, message, capfd):
    assert main(["train", "built_in.yaml", "run.dir=run", setting]) == 2
    assert message in capfd.readouterr().err
    assert not Path("run").exists()


HEAD_FIRST = (
    "model={name: 'support.architectures:job_model'}",
    "data={name: 'support.architectures:datasets', batch_size: 4}",
)
ALL_WEIGHTS = 2 * (8 * 8 + 8) + 8 * 3 + 3


@pytest.mark.parametrize(
    ("settings", "covered"),
    [
        ("optimizer.name=muon train.orthogonalize=false", 128),
        nightly("train.orthogonalize_exclude=[a]", 64),
        nightly("optimizer.name=muon train.orthogonalize=false train.shard=2", 128),
        nightly("optimizer='{name: muon, groups: [{match: a.*, lr: 0.1}]}' train.replicate=2", 128),
        nightly("train.compile=true", 128),
        nightly("optimizer.name=muon train.orthogonalize=false train.shard=2 train.compile=true", 128),
    ],
)
def test_summary_gives_the_share_of_a_model_whose_head_is_declared_first(settings, covered):
    settings = *HEAD_FIRST, *shlex.split(settings), "--resume=auto"
    for steps in 2, 4:
        train("run", *settings, f"train.steps={steps}", job="built_in.yaml")
        assert summary("run")["orthogonal_share"] == covered / ALL_WEIGHTS
    logs = "".join(path.read_text() for path in Path("run/logs").rglob("*") if path.is_file())
    assert f"{covered / ALL_WEIGHTS:.1%}" in logs and "different optimizer" not in logs


def test_a_run_of_format_14_keeps_the_last_declared_layer_as_its_output():
    settings = *HEAD_FIRST, "--resume=auto"
    train("run", *settings, "train.steps=1", job="built_in.yaml")
    environment = Path("run/env.json")
    environment.write_text(json.dumps(json.loads(environment.read_text()) | {"first_format_version": 14}))
    train("run", *settings, "train.steps=2", job="built_in.yaml")
    assert summary("run")["orthogonal_share"] == (8 * 8 + 8 * 3) / ALL_WEIGHTS
