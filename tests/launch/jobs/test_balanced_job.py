"""`balanced_sync` jobs produce the same model as a single worker that trains on the global batch."""

import json
import os
import signal

import pytest
import torch
from safetensors.torch import load_file
from support.launching import job_directories, kill_all, pid_of, started, steps_made, until
from support.run_files import lines

from gosgd.launch.cli.main import main

BALANCED = "exchange={method: balanced_sync, silence_s: 300}"
RATIO = "exchange={method: balanced_sync, silence_s: 300, split: [9, 3, 0]}"

WEIGHTED = "task={name: classification, class_weights: [1, 2, 3, 4, 5, 6, 7, 8, 9, 0]}"

MORE_PARTS = '''\
import os
import time

import torch
from parts import HERE, Points
from torch import nn
from torch.utils.data import DataLoader, IterableDataset


class Stream(IterableDataset):
    def __iter__(self):
        points = Points(200, 0)
        return (points[index] for index in range(len(points)))


def stream():
    return DataLoader(Stream(), batch_size=int(os.environ.get("BATCH", 8))), Points(128, 1)


class Logged(Points):
    def __getitems__(self, indices):
        with (HERE / f"read-{os.environ.get('RANK')}").open("a") as file:
            print(len(indices), file=file)
        return super().__getitems__(indices)


def logged():
    return Logged(512, 0), Points(128, 1)


class Slow(nn.Linear):
    """On worker 1 a sample takes longer than a whole batch on another, even on a busy machine."""

    def __init__(self, shape, classes):
        super().__init__(shape[0], classes)

    def forward(self, x):
        if self.training and os.environ.get("RANK") == "1":
            time.sleep(0.3 * len(x))
        return super().forward(x)
'''


def train(job, config, name, *arguments):
    """Run a job to its end, and return its final weights."""
    with started(job, "train", config, f"run.dir=runs/{name}", *arguments) as command:
        assert command.wait() == 0, command.output(1)
    return weights(job, name)


def weights(job, name):
    return load_file(job / "runs" / name / "final/model.safetensors")


def one_process(job, config, batch_size, *arguments):
    alone = ["exchange={method: none}", "--workers=1", f"data.batch_size={batch_size}", "train.grad_accum_steps=1"]
    return train(job, config, "alone", *arguments, *alone)


def assert_same(found, expected, tolerance=2e-5):
    torch.testing.assert_close(found, expected, rtol=0, atol=tolerance)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        ["train.clip=0.5", "optimizer={name: adamw, lr: 0.01}", WEIGHTED],
        ["regularizers=[{name: shade, weight: 0.01}, {name: vcl}, {name: mean_square}]"],
        ["regularizers=[{name: shade, reduction: sum}]", "train.exchange_regularizer_state=true"],
    ],
    ids=["class weights", "regularizers", "summed regularizer"],
)
@pytest.mark.in_ci("class weights", "regularizers")
def test_uneven_batch_split_with_grad_accumulation_matches_single_process(job, settings):
    settings = [*settings, "train.steps=20"]
    found = train(
        job, "small.yaml", "split", *settings, RATIO, "--workers=3", "data.batch_size=8", "train.grad_accum_steps=2"
    )
    assert_same(found, one_process(job, "small.yaml", 48, *settings))
    last = [lines(job / f"runs/split/workers/{rank}/metrics.jsonl")[-1] for rank in range(3)]
    assert [line["exchange"]["part"] for line in last] == [36, 12, 0]
    assert ["loss" in line for line in last] == [True, True, False]


@pytest.mark.slow
def test_language_model_with_muon_matches_single_process(job):
    settings = ["model={name: gpt, layers: 1, heads: 2, width: 16}", "data.context=16", "optimizer.schedule.warmup=2"]
    (job / "text.txt").write_text("".join(f"line {number} of {number * number}\n" for number in range(3000)))
    settings += ["data.path=text.txt", "train.steps=6", "run.eval_every=0", "run.tensorboard=false"]
    found = train(job, "gpt", "split", *settings, RATIO, "--workers=3", "data.batch_size=4")
    assert_same(found, one_process(job, "gpt", 12, *settings), tolerance=2e-3)


@pytest.mark.slow
@pytest.mark.parametrize("option", ["train.precision=fp16", "train.compile=true"])
@pytest.mark.in_ci("train.precision=fp16")
def test_loss_scaling_and_compile_match_single_process_when_a_worker_gets_no_samples(job, option):
    found = train(job, "small.yaml", "split", option, "train.steps=10", RATIO, "--workers=3", "data.batch_size=8")
    same_precision = [option] if "precision" in option else []
    assert_same(found, one_process(job, "small.yaml", 24, "train.steps=10", *same_precision), tolerance=1e-3)


@pytest.mark.slow
@pytest.mark.nightly
def test_batch_norm_and_batch_dependent_regularizers_train_with_split_batch(job):
    regularizers = (
        "regularizers=[{name: reve}, {name: edm, groups: 4}, {name: mutual_information, exchange_critic: true}]"
    )
    train(job, "small.yaml", "split", regularizers, "model.normalization=batch", RATIO, "--workers=3")
    assert json.loads((job / "runs/split/final/summary.json").read_text())["accuracy"] > 0.7
    first, idle = (
        load_file(job / f"runs/split/checkpoints/worker-{rank}/step-000000060.safetensors") for rank in (0, 2)
    )
    assert torch.equal(first["vector"], idle["vector"])


@pytest.mark.slow
def test_kills_and_resume_with_different_world_size_do_not_change_final_model(job):
    settings = ["optimizer={name: adamw, lr: 0.003}", "run.checkpoint_every=20", "run.eval_every=50"]
    command_line = ["train", "own.yaml", BALANCED, *settings]
    (job / "slowly").touch()
    with started(job, *command_line, "train.steps=100000", "--workers=3") as command:
        until(lambda: steps_made(0) > 5)
        os.kill(pid_of(job, 0), signal.SIGKILL)
        until(lambda: steps_made(0, generation=1) > 25)
        kill_all([pid_of(job, rank) for rank in range(3)])
        until(lambda: steps_made(0, generation=2) > 2)
        command.terminate()
        assert command.wait() == 0
    summary = job / "runs/own/final/summary.json"
    assert json.loads(summary.read_text())["interrupted"]
    # relative, because the step reached during the restarts depends on the machine's load.
    steps = json.loads(summary.read_text())["steps"] + 40
    (job / "slowly").unlink()
    with started(job, *command_line, f"train.steps={steps}", "--workers=2", "--resume=auto") as command:
        assert command.wait() == 0
        assert "exchange.batch_size changes from null to 48" in command.output(1)
    assert json.loads(summary.read_text())["steps"] == steps
    assert_same(weights(job, "own"), one_process(job, "own.yaml", 48, *settings, f"train.steps={steps}"))
    assert job_directories() == []


@pytest.mark.slow
def test_iterable_dataset_matches_single_process_across_resume(job, monkeypatch):
    (job / "more_parts.py").write_text(MORE_PARTS)
    data = "data={name: 'more_parts:stream', classes: 2}"
    train(job, "own.yaml", "split", data, BALANCED, "train.steps=17")
    found = train(job, "own.yaml", "split", data, BALANCED, "train.steps=30", "--workers=3", "--resume=auto")
    monkeypatch.setenv("BATCH", "16")
    assert_same(found, one_process(job, "own.yaml", 16, data, "train.steps=30"))


@pytest.mark.slow
@pytest.mark.parametrize("loader_workers", [0, 1])
@pytest.mark.in_ci("0")
def test_a_worker_reads_only_its_own_samples_of_a_dataset(job, loader_workers):
    (job / "more_parts.py").write_text(MORE_PARTS)
    settings = [f"data={{name: 'more_parts:logged', loader_workers: {loader_workers}}}", "train.steps=40"]
    found = train(job, "own.yaml", "split", *settings, RATIO, "--workers=3")
    read = [sum(map(int, (job / f"read-{rank}").read_text().split())) for rank in range(3)]
    assert read[1] < 40 * 14 + 5 * 48
    assert read[2] < 5 * 48
    assert_same(found, one_process(job, "own.yaml", 48, *settings))


@pytest.mark.slow
def test_extreme_straggler_gets_no_samples_and_is_reported(job):
    (job / "more_parts.py").write_text(MORE_PARTS)
    train(job, "own.yaml", "own", "model={name: 'more_parts:Slow'}", BALANCED, "data.batch_size=2", "train.steps=20")
    assert lines(job / "runs/own/workers/1/metrics.jsonl")[0]["exchange"]["part"] == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("exchange.split=[1, 2, 3]", "expected auto, equal, or one number for each of the 2 workers"),
        ("exchange.split=[0, 0]", "not all 0"),
        ("exchange.split=fast", "exchange.split"),
        ("exchange.trace=events", "with balanced_sync, expected off"),
        ("exchange.batch_size=5000", "fewer than one batch of 5000"),
        ("train.shard=2", "got train.shard 2 with exchange.method balanced_sync"),
        ("train.replicate=2", "got train.replicate 2 with exchange.method balanced_sync"),
        ("train.compile=reduce-overhead", "use compile: true"),
    ],
)
def test_unsupported_settings_are_rejected_before_writing_files(job, capsys, setting, message):
    assert main(["train", "small.yaml", BALANCED, setting]) == 2
    assert message in capsys.readouterr().err
    assert not (job / "runs").exists()
