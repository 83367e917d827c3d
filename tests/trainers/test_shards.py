"""Jobs with per-worker data shards: training duration, metrics and rejected settings."""

import json
import os

import pytest
import torch
from support.run_files import lines
from support.train_workers import train
from torch.utils.data import TensorDataset

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.gathering import gather
from gosgd.launch.cli.main import main
from gosgd.launch.jobs.load_config import read_run_config
from gosgd.launch.jobs.yaml_plan import make_plan
from gosgd.launch.supervisor.shard_results import format_shard_results
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.errors import UserError

CONFIG = f"""
name: small
data: {{name: "{__name__}:one_class", batch_size: 4}}
model: {{name: mlp, hidden: [8], dropout: 0.1}}
optimizer: {{name: sgd, lr: 0.3}}
exchange: {{method: persyn, tau: 2}}
train: {{epochs: 3, sampling: independent}}
run: {{eval_every: 10, tensorboard: false}}
"""
OWN = "data.partition.name=own"
DIRICHLET = "data={name: digits, partition: {name: dirichlet, alpha: 0.1}}"


def one_class():
    """Worker 0 has 8 samples of class 0, and worker 1 has 72 of class 1. A quarter of the test set has class 0."""
    rank = int(os.environ.get("RANK", 0))
    size = (8, 72)[rank]
    test = TensorDataset(torch.ones(4, 2), torch.tensor([0, 1, 1, 1]))
    return TensorDataset(torch.ones(size, 2), torch.full((size,), rank)), test


@pytest.fixture
def source(tmp_path):
    (tmp_path / "small.yaml").write_text(CONFIG)
    return tmp_path / "small.yaml"


@pytest.fixture
def run(tmp_path):
    return RunDirectory(tmp_path / "run")


@pytest.mark.slow
@pytest.mark.parametrize("setting", [OWN, "data.classes=2"])
@pytest.mark.in_ci("data.partition.name=own")
def test_workers_with_unequal_shards_take_equal_step_counts(source, run, setting):
    assert [steps for steps, _ in train(source, run.path, 2, setting)] == [3 * 80 / (2 * 4)] * 2
    assert run.stored_summary()["epochs"] == 3
    assert not run.notices()


@pytest.mark.slow
def test_metrics_include_accuracy_of_each_local_model(source, run):
    train(source, run.path, 2, OWN, "exchange={method: none}")
    for rank, accuracy in enumerate([0.25, 0.75]):
        found = [(line["step"], line["test_accuracy"]) for line in lines(run.worker_folder(rank) / "metrics.jsonl")]
        assert found == [(10, accuracy), (20, accuracy), (30, accuracy)]
    shards = json.loads((run.path / "shards.json").read_text())["shards"]
    assert shards == [{"samples": 8, "classes": [8, 0]}, {"samples": 72, "classes": [0, 72]}]
    assert format_shard_results(run).splitlines()[-1].split()[:4] == ["1", "72", "50.0%", "75.00%"]


@pytest.mark.slow
def test_logged_share_of_steps_per_data_shard_matches_worker_step_counts(source, run):
    steps = [made for made, _ in train(source, run.path, 2, OWN, "exchange={method: gosgd, rho: 0.5}")]
    assert 60 <= sum(steps) <= 62
    assert lines(run.metrics)[-1]["step_shares"] == [made / sum(steps) for made in steps]
    run.metrics.write_text('{"time": 1, "step_shares": [0.2, 0.8]}\n')
    assert "warning: the data shards got between 20.0% and 80.0% of the steps" in format_shard_results(run)


@pytest.mark.slow
def test_resume_keeps_data_partition(source, run):
    whole = train(source, source.parent / "whole", 2, DIRICHLET, "train.steps=60", "run.eval_every=0")
    train(source, run.path, 2, DIRICHLET, "train.steps=25")
    assert train(source, run.path, 2, DIRICHLET, "train.steps=60", resume=True) == whole

    def plan(workers, *overrides):
        return make_plan(read_run_config(str(run.resolved), overrides, workers, str(run.path)), str(run.path))

    for changed in ([3], [2, "seed=1"]):
        with pytest.raises(UserError, match="the data was partitioned with 2 workers and seed 0"):
            plan(*changed)
    with pytest.raises(UserError, match=r"no worker can join.* among the job's 3 workers"):
        plan(3, "data.partition.seed=5").check_joinable("--join")


def test_preview_shows_class_counts_when_data_module_reads_rank_at_import(tmp_path, monkeypatch, capsys):
    (tmp_path / "imported_shard.py").write_text(f"from {__name__} import one_class\n\nPAIR = one_class()\n")
    monkeypatch.syspath_prepend(tmp_path)
    assert main(["preview", "digits", "data={name: 'imported_shard:PAIR'}", OWN, "--workers", "2"]) == 0
    rows = [line.split() for line in capsys.readouterr().out.strip().splitlines()]
    assert rows[-3:] == [["worker", "samples", "0", "1"], ["0", "8", "8", "0"], ["1", "72", "0", "72"]]


def test_late_worker_gets_same_gather_result_as_earlier_workers():
    directory = ShmDirectory.create(2, 2)
    try:
        first, late = (Job(rank, 2, rank, directory, supervised=True) for rank in range(2))
        assert gather(first, "size", 5, timeout_s=0) == [5, None]
        assert gather(late, "size", 7) == [5, None]
        directory.abandon_rank(1)
        directory.shard_directory(1)  # the folder of a worker's second process
        assert gather(first, "shard", 6) == [6, None]
    finally:
        directory.remove()
