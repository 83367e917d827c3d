"""Multi-process workers that average their gradients with DDP (`train.replicate`)."""

import json
import os
import signal

import pytest
import torch
from safetensors.torch import load_file
from support.commands import main
from support.hosts import why_no_nixl
from support.launching import children_of, job_directories, processes, started, under_torchrun, until
from support.run_files import assert_same_final_model, lines

SIZES = ["data.batch_size=30", "model.hidden=[17]", "optimizer.momentum=0.9"]


def train(*arguments: str) -> None:
    assert main(["train", "small.yaml", *SIZES, *arguments]) == 0


@pytest.mark.slow
def test_ddp_worker_matches_single_process_across_resume_with_new_group_size(job):
    given = ["--workers=1", "train.grad_accum_steps=2", "train.clip=0.5", "run.eval_every=5", "run.log_every=5"]
    given += ["regularizers=[{name: mean_square, weight: 0.01}]"]
    train(*given, "train.steps=20", "run.dir=one")
    train(*given, "train.steps=10", "run.dir=group", "train.replicate=3")
    train(*given, "train.steps=20", "run.dir=group", "train.replicate=2", "--resume=auto")
    assert_same_final_model(job / "one", job / "group")
    for file, keys in (("workers/0/metrics.jsonl", ["loss", "regularizers"]), ("metrics.jsonl", ["test_loss"])):
        for one, group in zip(lines(job / "one" / file), lines(job / "group" / file), strict=True):
            assert all(group[key] == pytest.approx(one[key], rel=1e-3) for key in keys)
    assert processes(job) == []
    assert job_directories() == []


MODELS = """
import os
import tracemalloc
from pathlib import Path

import torch
from torch import nn

class Statistics(nn.Linear):
    '''Has a moving average of its inputs, and a parameter without a gradient.'''

    def __init__(self, shape, classes):
        super().__init__(shape[0], classes)
        self.unused = nn.Parameter(torch.ones(3))
        self.register_buffer("mean", torch.zeros(shape[0]))

    def forward(self, x):
        if self.training and torch.is_grad_enabled():
            self.mean.lerp_(x.mean(0), 0.1)
        return super().forward(x)

class Constant(nn.Linear):
    '''Has buffers that never change, and writes how much memory Python has allocated at most.'''

    def __init__(self, shape, classes):
        super().__init__(shape[0], classes)
        self.large = nn.Parameter(torch.zeros(2_000_000))
        self.register_buffer("table", torch.linspace(1, 2, 1000))
        self.register_buffer("mask", torch.full([2], torch.finfo(torch.float32).min))

    def state_dict(self, *arguments, **options):
        if torch.distributed.is_initialized() and not tracemalloc.is_tracing():
            tracemalloc.start()
        return super().state_dict(*arguments, **options)

    def forward(self, x):
        if self.training and tracemalloc.is_tracing():
            Path(f"peak-{torch.distributed.get_rank()}").write_text(str(tracemalloc.get_traced_memory()[1]))
        return super().forward(x) + self.large[0]

class Recorded(nn.Sequential):
    '''Writes a checksum of its parameters in each training pass.'''

    def __init__(self, shape, classes):
        super().__init__(nn.Linear(shape[0], 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, classes))

    def forward(self, x):
        if self.training and torch.is_grad_enabled() and torch.distributed.is_initialized():
            with Path(f"weights-{os.environ['RANK']}-{torch.distributed.get_rank()}").open("a") as file:
                print(sum(int(one.detach().view(torch.int32).sum()) for one in self.parameters()), file=file)
        return super().forward(x)
"""


@pytest.mark.slow
def test_resume_keeps_constant_buffers_and_does_not_pickle_optimizer(job):
    (job / "own_models.py").write_text(MODELS)
    given = ["train", "own.yaml", "model.name=own_models:Constant", "optimizer={name: adam, lr: 0.01}", "--workers=1"]
    given += ["data.batch_size=12", "run.dir=run", "train.replicate=3"]
    assert main([*given, "train.steps=2"]) == 0
    assert main([*given, "train.steps=3", "--resume=auto"]) == 0
    assert int((job / "peak-0").read_text()) < 8_000_000, "half of Adam's state"
    final = load_file(job / "run/final/model.safetensors")
    assert torch.equal(final["table"], torch.linspace(1, 2, 1000))
    assert final["mask"].tolist() == [torch.finfo(torch.float32).min] * 2


@pytest.mark.slow
def test_replicated_workers_average_gradients_and_buffers_under_torchrun(job):
    (job / "own_models.py").write_text(MODELS)
    given = ["own.yaml", "model.name=own_models:Statistics", "train.steps=10", "exchange={method: fully_sync}"]
    under_torchrun(*given, "run.dir=single", "exchange.find_unused_parameters=true")
    under_torchrun(*given, "run.dir=groups", "train.replicate=2", "train.find_unused_parameters=true")
    assert_same_final_model(job / "single", job / "groups")
    summary = json.loads((job / "groups" / "final" / "summary.json").read_text())
    assert (summary["workers"], summary["steps_total"]) == (2, 20)
    assert job_directories() == []


@pytest.mark.slow
@pytest.mark.parametrize(
    "exchange",
    [
        "{method: gosgd, rho: 0.5, blocks: 2}",
        "{method: async_diloco, period: 5}",
        "{method: downpour}",
    ],
)
@pytest.mark.in_ci("*gosgd*")
def test_ddp_replicas_of_a_worker_have_identical_weights(job, exchange):
    (job / "own_models.py").write_text(MODELS)
    given = ["model.name=own_models:Recorded", f"exchange={exchange}", "regularizers=[{name: vcl}, {name: shade}]"]
    given += ["optimizer={name: adam, lr: 0.01, weight_decay: 0.01}", "train.steps=60", "train.stop=each"]
    assert main(["train", "own.yaml", *given, "train.replicate=2", "run.eval_every=10", "run.dir=run"]) == 0
    for worker in range(2):
        first, second = ((job / f"weights-{worker}-{index}").read_text().split() for index in range(2))
        assert first == second
        assert len(set(first)) == 60
    assert json.loads((job / "run" / "final" / "summary.json").read_text())["accuracy"] > 0.8


@pytest.mark.slow
def test_worker_restarts_all_replicas_and_rejoins_after_one_is_killed(job):
    (job / "slowly").touch()
    run = job / "run"
    given = ["own.yaml", "train.replicate=2", "train.steps=200", "run.eval_every=20", "run.dir=run"]
    with started(job, "train", *given) as process:
        until(lambda: (run / "metrics.jsonl").exists())
        (other,) = children_of(job, int((run / "workers" / "1" / "pid").read_text()))
        os.kill(other, signal.SIGKILL)
        until(lambda: (run / "events.jsonl").exists() and len(lines(run / "events.jsonl")) == 2)
        (job / "slowly").unlink()
        _, error = process.communicate()
    assert process.returncode == 0, error
    assert [event["event"] for event in lines(run / "events.jsonl")] == ["failure", "restart"]
    assert lines(run / "events.jsonl")[0].get("signal") == signal.SIGKILL
    assert "worker 1 was killed by SIGKILL" in error
    assert lines(run / "metrics.jsonl")[-1]["ledger"]["balanced"]
    assert processes(job) == []
    assert job_directories() == []


@pytest.mark.slow
@pytest.mark.skipif(bool(why_no_nixl()), reason=why_no_nixl())
@pytest.mark.nightly
def test_hosts_with_different_replica_counts_can_join(host, address):
    a, b, c = host("a"), host("b"), host("c")
    a.begin(address, "--workers", "1", "train.steps=2000", "train.replicate=2")
    a.trains((0, 0))
    b.start("train", "--join", address, "train.replicate=1")
    b.trains((1, 0))
    c.start("train", "--join", address, "train.replicate=4", "data.batch_size=8")
    c.trains((2, 0))
    a.stop()
    for one, others in ((b, 0), (c, 3)):
        (first,) = (int(path.read_text()) for path in one.run.glob("workers/*/pid"))
        assert len(children_of(one.folder, first)) == others
    for one in (b, c):
        one.hurry()
    for one in (b, c):
        one.ends()
        assert one.summary()["accuracy"] > 0.9
    assert_same_final_model(b.run, c.run, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("given", "reason"),
    [
        (
            ["data.batch_size=31"],
            "got train.replicate 2 with data.batch_size 31, expected a batch size that is a multiple of 2",
        ),
        (["train.shard=2"], "got shard=2 and replicate=2, expected only one of them above 1"),
        (["exchange={method: balanced_sync}"], "needs one process per worker"),
    ],
)
def test_settings_incompatible_with_replication_are_rejected(job, capsys, given, reason):
    assert main(["train", "small.yaml", "train.replicate=2", *given]) == 2
    assert reason in capsys.readouterr().err
    assert not (job / "runs").exists()
