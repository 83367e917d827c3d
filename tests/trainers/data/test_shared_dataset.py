"""Workers memory-map the launcher's dataset and get the same batches as if they had loaded it."""

import json
import os
from pathlib import Path

import numpy as np
import pytest
import torch
from support.simulated_jobs import JOB, train

from benchmarks.common import synthetic_files
from gosgd.configs import load
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.preprocessing import Encoding
from gosgd.trainers.data.shared_dataset import SharedDataset, map_shared_dataset
from gosgd.trainers.run_data import load_run_data

TABLE = "data={name: table, path: table.csv, target: y}"
CASES = {
    "augmented": ["data={name: cifar10, root: data, held_out: validation, augment: {padding: 4, crop: 32}}"],
    "table": [TABLE],
    "regression": [TABLE, "task={name: regression}"],
}


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    synthetic_files.write(Path("data"))
    values = np.random.default_rng(0).normal(size=200)
    rows = [f"{value if row % 7 else ''},{'abc'[row % 3]},{row % 2}" for row, value in enumerate(values)]
    Path("table.csv").write_text("\n".join(["x,kind,y", *rows]))
    Path("job.yaml").write_text(json.dumps(JOB))


def mapped_twice(run, monkeypatch):
    with SharedDataset(run.data, load_run_data(run)).serve() as environment:
        for name, value in environment.items():
            monkeypatch.setenv(name, value)
        return map_shared_dataset(), map_shared_dataset()


def batches_of(data):
    return [next(data.batches(rank=1, world_size=3, seed=0)), *data.test_batches()]


@pytest.mark.parametrize("case", CASES)
def test_memory_mapped_dataset_matches_loaded_one_and_isolates_writes(case, monkeypatch):
    run = load("job.yaml", CASES[case], RunConfig).config
    shared, of_other_worker = mapped_twice(run, monkeypatch)
    for inputs, targets in of_other_worker.test_batches():
        inputs.zero_()
        targets.zero_()
    loaded = load_run_data(run, Encoding.from_json(shared.encoding().to_json()))
    assert shared.encoding() == loaded.encoding()
    torch.testing.assert_close(batches_of(shared), batches_of(loaded), rtol=0, atol=0)


def test_custom_data_is_not_shared(monkeypatch):
    assert mapped_twice(load("job.yaml", [], RunConfig).config, monkeypatch) == (None, None)


def sgd_on_shared_data(parameters, lr):
    assert "RANK" not in os.environ or "memfd:gosgd-data" in Path("/proc/self/maps").read_text()
    return torch.optim.SGD(parameters, lr)


@pytest.mark.slow
def test_workers_memory_map_shared_dataset():
    train("run", TABLE, f"optimizer.name={__name__}:sgd_on_shared_data")
