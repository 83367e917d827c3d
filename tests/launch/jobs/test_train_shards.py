"""`gosgd train` with unequal data shards: multi-process workers, two hosts, worker failure and replay."""

import json

import numpy as np
import pytest
from support.cluster_of_hosts import Cluster
from support.commands import ROOT
from support.hosts import why_no_nixl
from support.launching import started
from support.run_files import lines

import gosgd

pytestmark = pytest.mark.slow
JOB = """\
name: shards
data: {name: 'unequal:shard', batch_size: 4, partition: {name: own}}
model: {name: mlp, hidden: [8]}
optimizer: {name: sgd, lr: 0.1, schedule: {name: cosine}}
exchange: {method: persyn, tau: 2}
train: {epochs: 3, stop: each}
run: {dir: run, workers: 2, eval_every: 10, checkpoint_every: 10, tensorboard: false}
"""
UNEQUAL = """\
import os
import signal
from pathlib import Path

import torch
from torch.utils.data import TensorDataset

RANK = int(os.environ.get("RANK", 0))


class Points(TensorDataset):
    read = 0

    def __getitem__(self, index):
        self.read += 1
        if RANK == 1 and self.read == 70 and Path("kill").exists():
            Path("kill").unlink()
            os.kill(os.getpid(), signal.SIGKILL)
        return super().__getitem__(index)


def shard():
    x = torch.randn(100, 2)
    y = (x.sum(1) > 0).long()
    own = (slice(0, 8), slice(8, 80))[RANK]
    return Points(x[own], y[own]), TensorDataset(x[80:], y[80:])
"""
GOSSIP = "exchange={method: gosgd, rho: 0.5}"


@pytest.fixture(autouse=True)
def files(job):
    (job / "job.yaml").write_text(JOB)
    (job / "unequal.py").write_text(UNEQUAL)


def output_of(job, *arguments):
    with started(job, *arguments) as process:
        out, err = process.communicate()
    assert process.returncode == 0, err
    return out + err


def check_shards(run):
    assert [shard["samples"] for shard in json.loads((run / "shards.json").read_text())["shards"]] == [8, 72]
    last = lines(run / "metrics.jsonl")[-1]
    assert (last["step"], last["step_shares"]) == (30, [0.5, 0.5])
    assert all(lines(run / "workers" / rank / "metrics.jsonl")[-1]["test_loss"] > 0 for rank in "01")
    return last["test_loss"], last["consensus_error"]


@pytest.mark.nightly
def test_result_is_unchanged_by_multi_process_workers_or_worker_kill(job):
    output_of(job, "train", "job.yaml")
    expected = check_shards(job / "run")
    for group in ("replicate", "shard"):
        output_of(job, "train", "job.yaml", f"train.{group}=2", f"run.dir={group}", "run.restarts=0")
        assert check_shards(job / group) == pytest.approx(expected, rel=1e-3)
    (job / "kill").touch()
    assert "SIGKILL" in output_of(job, "train", "job.yaml", "run.dir=killed")
    assert check_shards(job / "killed") == expected


@pytest.mark.nightly
@pytest.mark.parametrize("exchange", [GOSSIP, "exchange={method: async_diloco}"])
def test_logged_share_of_steps_per_data_shard_includes_steps_of_killed_worker(job, exchange):
    (job / "kill").touch()
    assert "SIGKILL" in output_of(job, "train", "job.yaml", exchange, "train={epochs: 200}", "run.eval_every=0")
    total = json.loads((job / "run" / "final" / "summary.json").read_text())["steps_total"]
    of_first = lines(job / "run" / "workers" / "0" / "metrics.jsonl")[-1]["step"]
    assert lines(job / "run" / "metrics.jsonl")[-1]["step_shares"] == [of_first / total, (total - of_first) / total]


def test_example_sweep_passes_dry_run(job):
    example = ROOT / "examples" / "shards.yaml"
    assert "one_peer_exponential" in output_of(job, "sweep", str(example), "data.name=digits", "seed=0", "--dry-run")


def test_replay_uses_each_workers_data_shard(job):
    assert "share of steps" in output_of(job, "train", "job.yaml", GOSSIP, "exchange.trace=events")
    assert "replayed 60 update" in output_of(job, "replay", "run")


@pytest.mark.parametrize(
    "exchange",
    [
        "exchange.method=persyn",
        pytest.param(
            GOSSIP, marks=[pytest.mark.nightly, pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())]
        ),
        pytest.param("exchange={method: downpour}", marks=pytest.mark.nightly),
    ],
)
def test_partitioned_data_job_completes_on_two_hosts(job, exchange):
    cluster = Cluster(job, 2)
    try:
        cluster.start_all("job.yaml", exchange)
        assert cluster.ended() == [0, 0], cluster.errors(0) + cluster.errors(1)
    finally:
        cluster.end()
    check_shards(job / "run")


SPREADS = """\
import os

import torch
from torch.utils.data import TensorDataset

TARGETS = [torch.full((8,), 3.0), torch.linspace(-50, 150, 24)]


def shard():
    own, pooled = TARGETS[int(os.environ["RANK"])], torch.cat(TARGETS)
    return TensorDataset(own[:, None] / 100, own), TensorDataset(pooled[:, None] / 100, pooled)
"""


@pytest.mark.in_ci("train.replicate=2")
@pytest.mark.parametrize("override", ["train.replicate=2", "train.shard=2", GOSSIP])
def test_regression_targets_are_standardized_with_the_statistics_of_all_shards(job, override):
    (job / "spreads.py").write_text(SPREADS)
    data = "data={name: 'spreads:shard', batch_size: 4, partition: {name: own}}"
    output_of(job, "train", "job.yaml", data, "task.name=regression", "train.epochs=30", override)
    pooled = np.concatenate([np.full(8, 3.0), np.linspace(-50, 150, 24)])
    run = gosgd.open_run("run")
    scale = run.preprocessing.target_scale
    assert [*scale.mean, *scale.std] == pytest.approx([pooled.mean(), pooled.std()])
    assert json.loads((job / "run/encoding.json").read_text())["preprocessing"]["target_scale"] == scale.model_dump()
    assert run.summary["rmse"] < pooled.std() / 2
