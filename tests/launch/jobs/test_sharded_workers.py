"""Workers whose model is sharded over several processes with FSDP2 (`train.shard`)."""

import json
import os
import signal

import pytest
import torch
from safetensors.torch import load_file
from support.commands import main
from support.launching import children_of, job_directories, processes, started, steps_made, under_torchrun, until
from support.run_files import assert_same_final_model, lines

SIZES = ["data.batch_size=30", "model.hidden=[17]", "optimizer.momentum=0.9", "run.eval_every=0"]


def train(*arguments: str) -> None:
    assert main(["train", "small.yaml", *SIZES, *arguments]) == 0


@pytest.mark.slow
def test_sharded_worker_matches_unsharded_across_resume_with_new_shard_count(job):
    rate = "optimizer.lr=0.02"  # at 0.1, training is unstable and amplifies the rounding errors of bfloat16
    train("train.steps=20", "--workers=1", "run.dir=whole", rate)
    train("train.steps=10", "--workers=1", "run.dir=parts", "train.shard=3", rate)
    train("train.steps=20", "--workers=1", "run.dir=parts", "train.shard=2", "--resume=auto", rate)
    assert_same_final_model(job / "whole", job / "parts")
    rounded = ["--workers=1", "train.shard=2", "train.precision=bf16"]
    train("train.steps=20", "run.dir=rounded", rate, *rounded)
    assert_same_final_model(job / "whole", job / "rounded", rtol=0, atol=0.005)
    train("train.steps=2", "run.dir=normalized", "model.normalization=batch", *rounded)
    assert processes(job) == []
    assert job_directories() == []


@pytest.mark.slow
def test_muon_orthogonalizes_whole_matrices_in_a_sharded_worker(job):
    given = ["model.hidden=[17, 17, 17]", "optimizer={name: muon, lr: 0.01}", "train.clip=1", "--workers=1"]
    train(*given, "train.steps=6", "run.dir=whole")
    train(*given, "train.steps=3", "run.dir=parts")
    train(*given, "train.steps=6", "run.dir=parts", "train.shard=2", "--resume=auto")
    assert_same_final_model(job / "whole", job / "parts")


ADAPTER = """
from torch import nn

def net(shape, classes):
    return nn.Sequential(nn.Linear(shape[0], 7).requires_grad_(False), nn.Linear(7, classes))
"""


@pytest.mark.slow
def test_frozen_and_central_weights_are_restored_with_different_shard_count(job):
    (job / "adapter.py").write_text(ADAPTER)
    given = ["train", "own.yaml", "model.name=adapter:net", "exchange={method: easgd, beta: 0.5, tau: 5}"]
    given += ["train.steps=23", "run.eval_every=0"]
    assert main([*given, "run.dir=run", "train.shard=2"]) == 0
    before = load_file(job / "run" / "final" / "model.safetensors")
    (job / "run" / "final" / "summary.json").unlink()  # marks the run as unfinished, so that it resumes
    assert main([*given, "run.dir=run", "--resume=auto"]) == 0
    after = load_file(job / "run" / "final" / "model.safetensors")
    assert all(torch.equal(before[name], after[name]) for name in before)


ONLY_IN_LAST_PROCESS = """
import os

import torch
from torch import nn
from torch.utils.data import IterableDataset

class Net(nn.Sequential):
    def __init__(self, shape, classes):
        super().__init__(nn.Flatten(), nn.Linear(64, classes))

    def forward(self, inputs):
        if self.training and "GOSGD_SHARD" in os.environ and not hasattr(self, "late"):
            self.late = nn.Parameter(torch.zeros(1))
        return super().forward(inputs)

class Stream(IterableDataset):
    def __iter__(self):
        offset = int(os.environ["RANK"]) if "GOSGD_SHARD" in os.environ else 0
        return ((torch.full([64], float(index + offset)), index % 2) for index in range(10_000))

def streams():
    return Stream(), Stream()
"""


@pytest.mark.slow
@pytest.mark.in_ci("*shard*")
@pytest.mark.parametrize(
    ("overrides", "check"),
    [
        pytest.param(["train.shard=2", "model={name: 'last:Net'}", "--workers=1"], "unexchanged_tensors", id="shard"),
        pytest.param(["train.replicate=2", "data={name: 'last:streams', classes: 2}"], "stream_split_twice", id="ddp"),
    ],
)
def test_a_check_that_fails_only_in_the_last_process_stops_the_job(job, overrides, check, capsys):
    (job / "last.py").write_text(ONLY_IN_LAST_PROCESS)
    assert main(["train", "small.yaml", "exchange={method: persyn}", "train.steps=120", *overrides]) == 2
    assert f"add {check} to run.allow" in capsys.readouterr().err
    assert processes(job) == []
    assert job_directories() == []


@pytest.mark.slow
@pytest.mark.nightly
def test_run_allow_applies_to_all_processes_of_a_worker(job):
    (job / "last.py").write_text(ONLY_IN_LAST_PROCESS)
    streams = "data={name: 'last:streams', classes: 2}"
    train(streams, "train.replicate=2", "exchange={method: persyn}", "train.steps=2", "run.allow=stream_split_twice")


LANGUAGE_MODEL = """
import torch
from torch import nn

class Layer(nn.Linear):
    def forward(self, x, mask):
        return super().forward(x) + (x + mask).softmax(-1)

class Net(nn.Module):
    def __init__(self, classes):
        super().__init__()
        self.embedding, self.head = nn.Embedding(classes, 8), nn.Linear(8, classes)
        self.layers = nn.ModuleList([Layer(8, 8), Layer(8, 8)])
        self.normalization = nn.LayerNorm(8)

    def forward(self, tokens):
        assert len(tokens) <= 2, "no memory for more"
        x = self.embedding(tokens)
        mask = torch.full_like(x, torch.finfo(x.dtype).min)  # as in transformers, of a token that sees no other
        for layer in self.layers:
            x = layer(x, mask)
        return self.head(self.normalization(x))
"""


@pytest.mark.slow
def test_sharded_language_model_splits_training_and_evaluation_batches(job):
    (job / "language.py").write_text(LANGUAGE_MODEL)
    (job / "letters.txt").write_text("abcdefghij" * 100)
    given = ["data={name: text, path: letters.txt, context: 8, batch_size: 4, test_tokens: 64}"]
    given += ["model={name: 'language:Net'}", "train.steps=2", "train.shard=2", "--workers=1"]
    assert main(["train", "small.yaml", *given, "train.precision=bf16"]) == 0
    assert json.loads((job / "runs" / "small" / "final" / "summary.json").read_text())["diverged"] is False


@pytest.mark.slow
def test_sharded_workers_average_their_gradients_under_torchrun(job):
    given = [*SIZES, "train.steps=10", "exchange={method: fully_sync}"]
    under_torchrun("small.yaml", *given, "run.dir=whole")
    under_torchrun("small.yaml", *given, "run.dir=parts", "train.shard=2")
    assert_same_final_model(job / "whole", job / "parts")
    summary = json.loads((job / "parts" / "final" / "summary.json").read_text())
    assert (summary["workers"], summary["steps_total"]) == (2, 20)
    assert job_directories() == []


@pytest.mark.slow
@pytest.mark.nightly
def test_worker_restarts_all_shards_and_rejoins_after_one_is_killed(job):
    (job / "slowly").touch()
    run = job / "run"
    given = ["own.yaml", "train.shard=2", "train.steps=200", "run.eval_every=20", "run.log_every=1", "run.dir=run"]
    with started(job, "train", *given) as process:
        until(lambda: (run / "metrics.jsonl").exists())
        leader = (run / "workers" / "1" / "pid").read_text().strip()
        (other,) = children_of(job, int(leader))
        (job / "slowly").rename(job / "very_slowly")  # so the job outlasts the restart on a busy machine
        os.kill(other, signal.SIGKILL)
        until(lambda: steps_made(1, generation=1))
        (job / "very_slowly").unlink()
        _, error = process.communicate()
    assert process.returncode == 0, error
    assert [event["event"] for event in lines(run / "events.jsonl")] == ["failure", "restart"]
    last = lines(run / "metrics.jsonl")[-1]
    assert (last["workers"], last["ledger"]["balanced"]) == (2, True)
    steps = [line["step"] for line in lines(run / "workers" / "1" / "metrics.jsonl")]
    assert 1 not in steps[1:], "it continues with the steps of the others"
    assert processes(job) == []
    assert job_directories() == []


@pytest.mark.parametrize(
    ("given", "reason"),
    [
        (
            ["data.batch_size=31"],
            "got train.shard 2 with data.batch_size 31, expected a batch size that is a multiple of 2",
        ),
        (
            ["exchange={method: downpour}"],
            "downpour, expected async_diloco, diloco, easgd, fully_sync, gosgd or persyn",
        ),
        (
            ["regularizers=[{name: vcl}]"],
            "got train.shard 2 with regularizers, which need the activations of a whole batch",
        ),
    ],
)
def test_settings_incompatible_with_sharding_are_rejected(job, capsys, given, reason):
    assert main(["train", "small.yaml", "train.shard=2", *given]) == 2
    error = capsys.readouterr().err
    assert reason in error
    assert error.count("\n") <= 2
    assert not (job / "runs").exists()
