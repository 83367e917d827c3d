"""Tests data sets on the GPU, augmentation on the GPU, and the measurement of data loading stalls."""

import shutil
import time

import pytest
import torch
from support import lazy_archive
from support.loop_jobs import summary, train
from torch.utils.data import DataLoader, RandomSampler, TensorDataset

import gosgd
from gosgd.trainers.data import build
from gosgd.trainers.data.base import CustomData, ImageConfig
from gosgd.trainers.data.map_style_dataset import MapStyleData
from gosgd.trainers.data.sampling.samples import RawData, TensorSource
from gosgd.trainers.worker.data_wait import DataWaitTimer

pytestmark = pytest.mark.gpu


def samples(kind="dataset"):
    y = torch.arange(64) % 2
    dataset = TensorDataset((2.0 * y[:, None] - 1).cuda(), y.cuda())
    return (DataLoader(dataset, 16, sampler=RandomSampler(dataset, True)), dataset) if kind == "sampler" else dataset


@pytest.mark.parametrize("options", [{"held_out": "validation", "train_samples": 32}, {"kind": "sampler"}])
def test_batches_on_the_gpu_are_not_pinned(options):
    data = build(CustomData(name=f"{__name__}:samples", classes=2, **options), device="cuda")
    for x, y in (next(data.batches(rank=0, world_size=1, seed=0)), *data.test_batches()):
        assert x.is_cuda and torch.equal(x[:, 0] > 0, y == 1)


def test_dataloader_workers_are_rejected_for_gpu_dataset():
    with pytest.raises(ValueError, match=r"set data\.loader_workers=0"):
        build(CustomData(name=f"{__name__}:samples", loader_workers=2))


@pytest.mark.slow
@pytest.mark.parametrize(
    "job",
    [
        "loop: {name: 'lazy_archive:loop', archive: samples.zip}",
        pytest.param(
            "data: {name: 'lazy_archive:LazyArchive', file: samples.zip, loader_workers: 4}\n"
            "model: {name: mlp, hidden: []}\noptimizer: {name: sgd, lr: 0.0001}",
            marks=pytest.mark.nightly,
        ),
    ],
    ids=["loop", "built-in"],
)
def test_four_dataloader_workers_read_a_lazily_opened_file(tmp_path, monkeypatch, job):
    monkeypatch.chdir(tmp_path)
    shutil.copy(lazy_archive.__file__, tmp_path)
    lazy_archive.write("samples.zip")
    (tmp_path / "job.yaml").write_text(f"name: job\nexchange: {{method: fully_sync}}\n{job}")
    train("run", "train.steps=20", "run.workers=1", "run.device=cuda", job="job.yaml")
    assert summary("run")["steps"] == 20, "the data set has checked every sample"


@pytest.mark.slow
def test_a_regression_trains_on_a_tensor_dataset_on_the_gpu(tmp_path):
    overrides = {
        "data": samples(),
        "task": {"name": "regression"},
        "model": {"name": "mlp", "hidden": []},
        "optimizer": {"name": "sgd", "lr": 0.2},
        "train": {"steps": 30},
        "run": {"dir": str(tmp_path / "run"), "workers": 1, "tensorboard": False, "device": "cuda"},
    }
    assert gosgd.train("digits", overrides).summary["mae"] < 0.01


@pytest.mark.parametrize("crop", [6, None])
def test_resized_crops_on_gpu_match_cpu_and_do_not_synchronize(crop):
    source = TensorSource(torch.randint(256, (64, 3, 20, 28), dtype=torch.uint8), torch.arange(64) % 3)
    config = ImageConfig.of(batch_size=32, normalize=False, augment={"min_area": 0.08, "crop": crop, "flip": True})
    on_cpu, on_gpu = (
        MapStyleData(RawData(source, source, 3), config).to(device).batches(rank=0, world_size=1, seed=0)
        for device in ("cpu", "cuda")
    )
    torch.cuda.set_sync_debug_mode("error")
    try:
        batch = next(on_gpu)
    finally:
        torch.cuda.set_sync_debug_mode("default")
    torch.testing.assert_close(batch, next(on_cpu), rtol=0, atol=1.01 / 255, check_device=False)


def test_data_loading_time_counts_as_stall_only_while_gpu_is_idle():
    wait = DataWaitTimer(torch.device("cuda:0"), None)
    torch.cuda.synchronize()
    with wait.measure():
        time.sleep(0.05)
    torch.cuda.synchronize()
    idle = wait.pop_wait_fraction()
    torch.cuda._sleep(10**9)
    with wait.measure():
        time.sleep(0.05)
    torch.cuda.synchronize()
    assert wait.pop_wait_fraction() < 0.01 < idle
