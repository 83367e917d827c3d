"""Resuming a run: bitwise identical results after a signal or completion, and changed configurations."""

import hashlib
import json
import os
import random
import resource
import shutil
import signal
import threading
from functools import partial

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from support.remote_objects import until
from support.small_checkpoints import save
from support.train_workers import TrainWorker, last_steps, train
from torch import nn
from torch.utils.data import Dataset

from gosgd.configs import load
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.stopping import StopPolicy
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.trainers.checkpoints.file_format import read, to_tensor_file
from gosgd.trainers.checkpoints.model_state import load_unexchanged_state, unexchanged_state
from gosgd.trainers.config import RunConfig
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.runner import Runner
from gosgd.trainers.trainer import Trainer
from gosgd.trainers.worker.measurement import Measurement
from gosgd.utils.checks import Checks, FailedCheckError

CONFIG = """
name: small
seed: 3
data: {name: digits, batch_size: 32}
model: {name: mlp, hidden: [16], dropout: 0.2}
optimizer: {name: sgd, lr: 0.1, momentum: 0.9}
exchange: {method: gosgd, rho: 0.5}
train: {steps: 40}
run: {log_every: 10, tensorboard: false}
"""

METHODS = {
    "none": "{method: none}",
    "gosgd": "{method: gosgd, rho: 0.5}",
    "persyn": "{method: persyn, tau: 7}",
    "fully_sync": "{method: fully_sync}",
    "easgd": "{method: easgd, beta: 0.5, tau: 7}",
    "easgd before the gradient": "{method: easgd, beta: 0.5, tau: 6, order: before_gradient}",
    "easgd async": "{method: easgd, mode: async, beta: 0.5, tau: 7}",
    "downpour": "{method: downpour, n_push: 1, n_fetch: 2}",
}
REGULARIZERS = (
    "regularizers=[{name: shade, weight: 1e-3}, {name: vcl, weight: 1e-3}, {name: reve, weight: 1e-3, refresh: 5},"
    " {name: mutual_information, weight: 1e-3}]"
)


@pytest.fixture
def source(tmp_path, monkeypatch):
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "GOSGD_JOB"):
        monkeypatch.delenv(name, raising=False)
    path = tmp_path / "small.yaml"
    path.write_text(CONFIG)
    return path


def alone(source, name: str, *overrides: str, resume: bool = False) -> tuple[torch.Tensor, list]:
    """Train one worker in this process and return its final weights and regularizers."""
    directory = RunDirectory(source.parent / name)
    directory.check(resume)
    loaded = load(source, list(overrides), RunConfig)
    directory.prepare(loaded, workers=1)
    job = Job.from_environment()
    try:
        worker = Runner(loaded.config, directory, job, resume)
        worker.work()
    finally:
        job.directory.release()
        directory.release()
    return worker.loop.exchange.flat.vector, worker.components.regularizers


def position_and_samples(source) -> tuple[int, int]:
    """Return the final global step of `run`, and the number of samples that its last job processed."""
    summary = json.loads((source.parent / "run" / "final" / "summary.json").read_text())
    return summary["steps"], round(summary["samples_per_second"] * summary["seconds"])


def signal_at(monkeypatch, at: int, number: int) -> None:
    """Send a signal to this process in the middle of a local step."""
    step = Trainer.step

    def stepping(self) -> None:
        if self.worker.step == at:
            os.kill(os.getpid(), number)
        step(self)

    monkeypatch.setattr(Trainer, "step", stepping)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["none", "gosgd", "easgd before the gradient", "easgd async", "downpour"])
def test_resume_after_signal_is_bitwise_identical(source, monkeypatch, method):
    exchange = f"exchange={METHODS[method]}"
    whole, _ = alone(source, "whole", exchange)
    with monkeypatch.context() as patch:
        signal_at(patch, 16, signal.SIGTERM)
        alone(source, "parts", exchange)
    assert last_steps(source.parent / "parts", [0]) == [17]
    parts, _ = alone(source, "parts", exchange, resume=True)
    assert torch.equal(whole, parts)


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.in_ci("gosgd")
def test_resume_with_muon_is_bitwise_identical(source, monkeypatch, method):
    optimizer = "optimizer={name: muon, lr: 0.01, decay: weights, schedule: {name: cosine, warmup: 2}}"
    given = [f"exchange={METHODS[method]}", optimizer, "train.clip=1", "train.steps=10"]
    whole, _ = alone(source, "whole", *given)
    with monkeypatch.context() as patch:
        signal_at(patch, 3, signal.SIGTERM)
        alone(source, "parts", *given)
    assert last_steps(source.parent / "parts", [0]) == [4]
    parts, _ = alone(source, "parts", *given, resume=True)
    assert torch.equal(whole, parts)


@pytest.mark.slow
def test_resume_with_regularizers_is_bitwise_identical(source, monkeypatch):
    whole, expected = alone(source, "whole", REGULARIZERS)
    with monkeypatch.context() as patch:
        signal_at(patch, 16, signal.SIGUSR2)
        alone(source, "parts", REGULARIZERS)
    parts, got = alone(source, "parts", REGULARIZERS, resume=True)
    assert torch.equal(whole, parts)
    for one, other in zip(expected, got, strict=True):
        tensors = [[*regularizer.parameters(), *regularizer.buffers()] for regularizer in (one, other)]
        assert all(map(torch.equal, *tensors))


def test_worker_restarts_in_successive_jobs_use_different_sample_orders(source):
    first = []
    for resume in (False, True):
        directory, loaded = RunDirectory(source.parent / "run"), load(source, ["train.sampling=independent"], RunConfig)
        directory.check(resume)
        directory.prepare(loaded, workers=1)
        job = Job.from_environment()
        for _ in range(2):  # the second one is a restart
            worker = Runner(loaded.config, directory, job, resume)
            Trainer(worker.worker, loaded.config, worker.components)
            worker.loop._start_batches()
            worker.loop.exchange.transport.close()
        first.append(next(worker.components.batches.stream)[0])
        job.directory.release()
        directory.release()
    assert not torch.equal(*first)


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.in_ci("gosgd", "downpour")
def test_saving_checkpoints_does_not_change_final_weights(source, method):
    exchange = f"exchange={METHODS[method].replace('n_push: 1', 'n_push: 5')}"
    whole, _ = alone(source, "whole", exchange)
    often, _ = alone(source, "often", exchange, "run.checkpoint_every=3")
    assert torch.equal(whole, often)


class Counting(nn.Module):
    """A model with cumulative batch norm statistics and a batch counter. It normalizes from the fourth batch on."""

    def __init__(self, classes):
        super().__init__()
        self.layer, self.norm = nn.Linear(64, classes), nn.BatchNorm1d(classes, momentum=None)
        self.register_buffer("seen", torch.zeros((), dtype=torch.long))

    def forward(self, x):
        y = self.layer(x.flatten(1))
        self.seen += self.training
        return self.norm(y) if self.seen > 3 else y


def test_integer_buffers_are_restored_and_saved_in_consensus_model(source):
    model = f"model={{name: '{__name__}:Counting'}}"
    alone(source, "whole", model)
    alone(source, "parts", model, "train.steps=17")
    alone(source, "parts", model, resume=True)
    whole, parts = (load_file(source.parent / name / "final" / "model.safetensors") for name in ("whole", "parts"))
    assert (int(whole["seen"]), int(whole["norm.num_batches_tracked"])) == (40, 37)
    assert all(torch.equal(whole[name], parts[name]) for name in whole)


def test_checkpoints_of_the_first_version_can_be_resumed(source):
    model = f"model={{name: '{__name__}:Counting'}}"
    whole, _ = alone(source, "whole", model)
    alone(source, "parts", model, "train.steps=17")
    (path,) = (source.parent / "parts" / "checkpoints" / "worker-0").iterdir()
    about, state = read(path)
    state["local"]["counters"] = state.pop("model")["tensors"]
    del state["local"]["batches"]["incarnation"], state["local"]["batches"]["samples"], state["exchange"]["job_step"]
    to_tensor_file(about, state).write(path)
    length, content = int.from_bytes(path.read_bytes()[:8], "little"), path.read_bytes()[8:]
    old = content.replace(b'"tree": ', b'"skeleton":     ', 1).replace(content[27:91], b"0" * 64, 1)
    old = (length + 8).to_bytes(8, "little") + old
    path.write_bytes(old.replace(b"0" * 64, hashlib.sha256(old).hexdigest().encode(), 1))
    parts, _ = alone(source, "parts", model, resume=True)
    assert torch.equal(whole, parts)


def test_an_integer_buffer_of_another_shape_stops_a_resume_unless_that_is_allowed():
    model = Counting(3)
    state = unexchanged_state(model, FlatParameters(model))
    state["tensors"] = {"seen": torch.tensor([1, 2]), "norm.num_batches_tracked": torch.tensor(7)}
    with pytest.raises(FailedCheckError, match="size mismatch for seen"):
        load_unexchanged_state(model, state)
    load_unexchanged_state(model, state, Checks(["model_state"]))
    assert (int(model.seen), int(model.norm.num_batches_tracked)) == (0, 7)


class Drawn(Dataset):
    """A dataset whose samples are drawn from the global random generators of Python and NumPy."""

    targets = tuple(index % 2 for index in range(64))

    def __len__(self):
        return len(self.targets)

    def __getitem__(self, index):
        return np.float32([random.random() + self.targets[index], np.random.standard_normal()]), self.targets[index]


def test_dataset_rngs_are_seeded_and_restored_on_resume(source):
    given = [f"data={{name: '{__name__}:Drawn', batch_size: 16}}", "run.eval_every=0"]
    whole, _ = alone(source, "whole", *given)
    again, _ = alone(source, "again", *given)
    assert torch.equal(whole, again)
    alone(source, "parts", *given, "train.steps=17")
    parts, _ = alone(source, "parts", *given, resume=True)
    assert torch.equal(whole, parts)


def test_temporarily_full_disk_skips_writes_without_changing_weights(source, monkeypatch, caplog):
    """A file-size limit simulates a full disk: all writes of checkpoints, metrics and tensorboard fail."""
    often = ["run.checkpoint_every=5", "run.log_every=5", "run.eval_every=10", "run.tensorboard=true"]
    whole, _ = alone(source, "whole", *often, "exchange.trace=updates")
    step = Trainer.step
    _, hard = resource.getrlimit(resource.RLIMIT_FSIZE)

    def stepping(self) -> None:
        if (count := self.worker.step) in (12, 28):
            for thread in threading.enumerate():
                if thread.name == "gosgd-checkpoint":
                    thread.join()
            resource.setrlimit(resource.RLIMIT_FSIZE, (1 if count == 12 else hard, hard))
        step(self)

    monkeypatch.setattr(Trainer, "step", stepping)
    # Silences the write error in TensorBoard's thread.
    monkeypatch.setattr(threading, "excepthook", lambda arguments: None)
    try:
        disturbed, _ = alone(source, "disturbed", *often, "exchange.trace=updates")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (hard, hard))
    assert torch.equal(whole, disturbed)
    folder = source.parent / "disturbed"
    assert sorted(path.name for path in (folder / "checkpoints" / "worker-0").iterdir()) == [
        "step-000000035.safetensors",
        "step-000000040.safetensors",
    ]
    told = [caplog.text.count(f"checkpoint of step {step} not written") for step in (10, 15, 20, 25, 30)]
    assert told == [0, 1, 1, 1, 0]
    lines = [json.loads(line) for line in (folder / "workers" / "0" / "metrics.jsonl").read_text().splitlines()]
    assert [line["step"] for line in lines] == [5, 10, 30, 35, 40]
    assert (lines[2]["lines_lost"], lines[2]["checkpoints_failed"]) == (3, 3)
    assert "the trace ends here and cannot be replayed" in caplog.text
    assert not list(folder.rglob(".*"))


def test_resume_with_different_optimizer_resets_its_state(source, caplog):
    alone(source, "run", "train.steps=20")
    alone(source, "run", "optimizer={name: adam, lr: 0.001}", resume=True)
    assert "the checkpoint is from a different optimizer" in caplog.text


def test_resume_restores_existing_regularizers_and_initializes_new_ones(source, caplog):
    _, (shade, _) = alone(source, "run", "regularizers=[{name: shade}, {name: mean_square}]", "train.steps=20")
    given = ["regularizers=[{name: shade}, {name: reve}, {name: mutual_information}]", "train.steps=20"]
    _, (again, *_) = alone(source, "run", *given, resume=True)
    assert all(map(torch.equal, shade.buffers(), again.buffers()))
    assert [f"no matching state for regularizer {at}" in caplog.text for at in range(3)] == [False, True, True]
    alone(source, "run", "train.steps=30", resume=True)


def test_changed_optimizer_options_apply_after_resume(source):
    alone(source, "run", "train.steps=20")
    alone(source, "run", "optimizer.lr=0.05", "train.steps=30", resume=True)
    lines = (source.parent / "run" / "workers" / "0" / "metrics.jsonl").read_text().splitlines()
    assert [json.loads(line)["learning_rate"] for line in lines] == [0.1, 0.1, 0.05]


def test_resume_with_different_exchange_method_keeps_weights(source):
    weights, _ = alone(source, "run", "train.steps=20")
    for method, steps in (("persyn", 30), ("easgd", 40), ("none", 50)):
        # The tiny learning rate leaves the weights unchanged.
        given = [f"exchange={METHODS[method]}", f"train.steps={steps}", "optimizer.lr=1e-30"]
        again, _ = alone(source, "run", *given, resume=True)
        torch.testing.assert_close(again, weights)


def test_a_slow_worker_without_exchange_continues_from_its_own_checkpoint(source):
    alone(source, "run", f"exchange={METHODS['none']}", "train.steps=20")
    save(source.parent / "run" / "checkpoints", worker=1, step=10_000, method="none")
    alone(source, "run", f"exchange={METHODS['none']}", "train.steps=30", resume=True)
    assert last_steps(source.parent / "run", [0]) == [30]


@pytest.mark.slow
def test_switching_to_fully_sync_resumes_all_workers_from_one_checkpoint(source):
    train(source, source.parent / "run", 2, f"exchange={METHODS['persyn']}", "train.steps=10")
    train(source, source.parent / "run", 2, f"exchange={METHODS['fully_sync']}", "train.steps=20", resume=True)
    summary = json.loads((source.parent / "run" / "final" / "summary.json").read_text())
    assert summary["consensus_error"] < 1e-9


def test_stale_server_snapshot_does_not_overwrite_progress_of_another_method(source, caplog):
    alone(source, "run", f"exchange={METHODS['downpour']}", "train.steps=20")
    snapshots = source.parent / "run" / "checkpoints" / "server"
    assert [*snapshots.iterdir()]
    alone(source, "run", f"exchange={METHODS['gosgd']}", "train.steps=30", resume=True)
    assert not snapshots.exists()
    (kept,) = snapshots.parent.glob("server-before-job-*")
    assert [*kept.iterdir()]
    assert f"previous method is kept in {kept}; to continue from it, rename that folder to `server`" in caplog.text


def test_global_step_is_preserved_after_losing_worker_checkpoint_and_switching_to_sync(source):
    alone(source, "run", f"exchange={METHODS['easgd async']}", "train.steps=20")
    shutil.rmtree(source.parent / "run" / "checkpoints" / "worker-0")  # the worker's local step restarts at 0
    for method, steps in (("easgd async", 30), ("easgd", 40)):
        alone(source, "run", f"exchange={METHODS[method]}", f"train.steps={steps}", resume=True)
        assert position_and_samples(source) == (steps, 10 * 32)


@pytest.mark.parametrize("method", ["gosgd", "persyn"])
def test_resume_with_larger_batch_size_preserves_epoch_progress(source, method):
    exchange = f"exchange={METHODS[method]}"
    alone(source, "run", exchange, "train={epochs: 1}")
    assert position_and_samples(source) == (45, 45 * 32)
    alone(source, "run", exchange, "train={epochs: 2}", "data.batch_size=64", resume=True)
    assert position_and_samples(source) == (46, 23 * 64)


def test_added_worker_resumes_iterable_dataset_at_position_of_peers(source):
    stream = "data={name: 'support.custom_data:streams', batch_size: 4, classes: 3}"
    alone(source, "run", stream, "train.steps=2")
    train(source, source.parent / "run", 2, stream, "train={steps: 4, stop: each}", resume=True)
    checkpoints = source.parent / "run" / "checkpoints"
    states = [read(checkpoints / f"worker-{rank}" / "step-000000004.safetensors")[1] for rank in range(2)]
    assert [state["local"]["batches"]["position"] for state in states] == [3, 3], "two steps of one are one of both"


def test_a_signal_during_the_last_evaluation_leaves_a_run_that_can_be_continued(source, monkeypatch):
    sums = Measurement.sums

    def interrupted(self, *arguments):
        os.kill(os.getpid(), signal.SIGTERM)
        return sums(self, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(Measurement, "sums", interrupted)
        alone(source, "run")
    path = source.parent / "run" / "final" / "summary.json"
    summary = json.loads(path.read_text())
    assert (summary["interrupted"], summary["accuracy"]) == (True, None)
    alone(source, "run", resume=True)
    summary = json.loads(path.read_text())
    assert not summary["interrupted"] and summary["accuracy"] > 0.5


def test_shutdown_before_first_step_leaves_checkpoints_unchanged(source, monkeypatch):
    alone(source, "run", "train.steps=20")
    monkeypatch.setattr(StopPolicy, "stops_before", lambda self, step: True)
    alone(source, "run", resume=True)
    assert last_steps(source.parent / "run", [0]) == [20]


class HookedWorker(TrainWorker):
    """Calls `hook(exchange, position)` at the beginning of every local step."""

    def __init__(self, hook, *arguments) -> None:
        super().__init__(*arguments)
        step = Trainer.step

        def stepping(trainer: Trainer) -> None:
            hook(self.worker.loop.exchange, trainer.worker.step)
            step(trainer)

        Trainer.step = stepping


def signal_worker_1(exchange, position: int) -> None:
    if (exchange.me.rank, position) == (1, 8):
        os.kill(os.getpid(), signal.SIGTERM)


def wait_until_all_are_in_a_step(folder, exchange, position: int) -> None:
    """Without this barrier, the others could finish the job before a worker's first step, leaving it no checkpoint."""
    workers = exchange.job.workers
    (folder / f"in-step-{exchange.me.rank}-of-{workers}").touch()
    until(lambda: len([*folder.glob(f"in-step-*-of-{workers}")]) == workers)


@pytest.mark.slow
def test_synchronous_workers_stop_at_same_step_and_resume_their_own_weights(source, monkeypatch):
    """Only one worker receives the signal, between two averages, so each worker must restore its own weights."""
    given = [f"exchange={METHODS['easgd before the gradient']}", "train.steps=200"]
    whole = train(source, source.parent / "whole", 2, *given)
    with monkeypatch.context() as patch:
        patch.setattr("support.train_workers.TrainWorker", partial(HookedWorker, signal_worker_1))
        stopped = train(source, source.parent / "parts", 2, *given, pause_s=0.02)
    one, other = last_steps(source.parent / "parts", [0, 1])
    assert one == other == stopped[0][0] == stopped[1][0] < 200
    resumed = train(source, source.parent / "parts", 2, *given, resume=True)
    assert resumed == whole


@pytest.mark.slow
@pytest.mark.parametrize("method", ["gosgd", "easgd"])
@pytest.mark.in_ci("gosgd")
def test_job_resumes_with_larger_and_smaller_world_size(source, method, monkeypatch):
    wait = partial(wait_until_all_are_in_a_step, source.parent)
    monkeypatch.setattr("support.train_workers.TrainWorker", partial(HookedWorker, wait))
    folder = source.parent / "run"
    exchange = f"exchange={METHODS[method]}"
    train(source, folder, 2, exchange, "train.steps=10")
    for workers, steps in ((3, 20), (1, 30)):
        ended = train(source, folder, workers, exchange, f"train.steps={steps}", resume=True)
        own_steps = [step for step, _ in ended]
        assert method == "gosgd" or own_steps == [steps] * workers
        summary = json.loads((folder / "final" / "summary.json").read_text())
        assert (summary["workers"], summary["steps"], summary["interrupted"]) == (workers, steps, False)
        assert summary["mass_total"] == (1.0 if method == "gosgd" else None)
        assert last_steps(folder, range(workers)) == own_steps
    weights = load_file(folder / "final" / "model.safetensors")
    assert all(tensor.isfinite().all() for tensor in weights.values())
