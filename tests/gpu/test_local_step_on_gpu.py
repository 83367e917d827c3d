"""Training steps and complete runs on a GPU, compared with the CPU."""

import json

import pytest
import torch
from support.train_workers import train
from torch import nn

from gosgd.configs import load
from gosgd.regularizers import MeanSquare, Shade, VarianceConstancy
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import ImageConfig
from gosgd.trainers.data.map_style_dataset import MapStyleData
from gosgd.trainers.data.sampling.samples import RawData, TensorSource
from gosgd.trainers.evaluation.text_generation import generate
from gosgd.trainers.local_step.components import to_channels_last
from gosgd.trainers.solo import SoloTrainer

pytestmark = pytest.mark.gpu

RUN = """
name: tiny
data: {name: digits, batch_size: 16}
model: {name: cnn}
optimizer: {name: sgd, lr: 0.05, momentum: 0.9}
exchange: {method: gosgd, rho: 1.0}
train: {steps: 40}
run: {tensorboard: false, workers_per_device: 2, eval_every: 20}
"""


def data(device):
    generator = torch.Generator().manual_seed(0)
    x = torch.randint(256, (256, 3, 12, 12), dtype=torch.uint8, generator=generator)
    source = TensorSource(x, torch.randint(3, (256,), generator=generator))
    sets = RawData(source, source, 3)
    return MapStyleData(sets, ImageConfig(batch_size=32, eval_batch_size=64)).to(device)


def small():
    torch.manual_seed(3)
    layers = nn.Conv2d(3, 8, 3, padding=1), nn.BatchNorm2d(8), nn.ReLU(), nn.Flatten(), nn.Linear(8 * 144, 3)
    return nn.Sequential(*layers)


def trained(folder, device, *overrides, steps=20):
    source = folder / "run.yaml"
    source.write_text(RUN)
    run = load(source, ["exchange={method: none}", *overrides], RunConfig).config
    model = small().to(device)
    model = to_channels_last(model) if run.train.channels_last else model
    batches = data(device).batches(rank=0, world_size=1, seed=5)
    local = SoloTrainer(run, model, batches, torch.device(device))
    for step in range(steps):
        local.step_at(step)
    assert local.state.figures()["samples"] == 32 * steps
    return {name: tensor.float().cpu() for name, tensor in model.state_dict().items()}


@pytest.mark.parametrize(
    ("overrides", "near"),
    [
        ((), 2e-3),
        (("train.channels_last=true",), 2e-3),
        (("train.precision=tf32",), 2e-2),
        (("train.precision=bf16", "train.channels_last=true"), 8e-2),
        (("train.precision=fp16", "train.clip=5.0"), 8e-2),
    ],
)
def test_training_on_the_gpu_agrees_with_the_cpu(tmp_path, overrides, near):
    exact = trained(tmp_path, "cpu", *[one for one in overrides if "clip" in one])
    for name, tensor in trained(tmp_path, "cuda:0", *overrides).items():
        torch.testing.assert_close(
            tensor, exact[name], rtol=near, atol=near, msg=lambda said, name=name: f"{name}: {said}"
        )


def test_step_with_regularizers_needs_no_host_device_sync(tmp_path):
    source = tmp_path / "run.yaml"
    source.write_text(RUN)
    run = load(source, ["exchange={method: none}"], RunConfig).config
    model, device = small().to("cuda:0"), torch.device("cuda:0")
    batches = data(device).batches(rank=0, world_size=1, seed=5)
    kinds = [Shade(model), MeanSquare(model), VarianceConstancy(model, example_inputs=next(batches)[0])]
    local = SoloTrainer(run, model, batches, device, kinds)
    for step in range(2):
        local.step_at(step)
    torch.cuda.set_sync_debug_mode("error")
    try:
        for step in range(2, 6):  # stay in the first epoch, because each new epoch copies its sample order to the GPU
            local.step_at(step)
    finally:
        torch.cuda.set_sync_debug_mode("default")


def test_regularizer_padding_mask_needs_no_host_device_sync():
    model = nn.Sequential(nn.Linear(4, 8), nn.LayerNorm(8), nn.GELU(), nn.Linear(8, 2)).to("cuda:0")
    x, mask = torch.randn(4, 6, 4).to("cuda:0"), torch.ones(4, 6).tril(2).to("cuda:0")
    regularizers = [kind(model, example_inputs=x) for kind in (Shade, MeanSquare, VarianceConstancy)]
    try:
        for mode in ("default", "error"):  # the first pass synchronizes to check that the losses are finite
            torch.cuda.set_sync_debug_mode(mode)
            for regularizer in regularizers:
                regularizer.set_mask(mask)
            model(x)
            sum(regularizer(mask) for regularizer in regularizers).backward()
    finally:
        torch.cuda.set_sync_debug_mode("default")
    assert model[0].weight.grad.any()


@pytest.mark.gpu(only="real")
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("how", ["true", "reduce-overhead"])
def test_compiled_gpu_training_matches_cpu(tmp_path, how):
    exact = trained(tmp_path, "cpu")
    for name, tensor in trained(tmp_path, "cuda:0", f"train.compile={how}").items():
        torch.testing.assert_close(
            tensor, exact[name], rtol=5e-3, atol=5e-3, msg=lambda said, name=name: f"{name}: {said}"
        )


@pytest.mark.parametrize("method", ["gosgd, rho: 1.0", "persyn, tau: 5", "easgd, tau: 5", "fully_sync"])
def test_two_workers_can_train_on_shared_gpu(tmp_path, method):
    source = tmp_path / "run.yaml"
    source.write_text(RUN)
    small = ["model={name: mlp, hidden: [32]}", "train={steps: 40, precision: bf16}"]
    train(source, tmp_path / "run", 2, f"exchange={{method: {method}}}", *small)
    summary = json.loads((tmp_path / "run" / "final" / "summary.json").read_text())
    assert summary["accuracy"] > 0.5
    assert summary["workers"] == 2


def test_text_generation_on_gpu_matches_cpu():
    model = nn.Embedding(9, 9)
    here, there = (generate(model.to(device), [1], length=5, context=4) for device in ("cpu", "cuda:0"))
    assert here == there


def test_too_many_workers_per_gpu_are_rejected_with_hint(tmp_path):
    source = tmp_path / "run.yaml"
    source.write_text(RUN)
    count = torch.cuda.device_count() + 1
    with pytest.raises(Exception, match=r"run\.workers_per_device: "):
        train(source, tmp_path / "run", count, "run.workers_per_device=1")
