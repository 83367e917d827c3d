"""Resuming loses no training progress, even if one worker's checkpoint is stale."""

import dataclasses
import json
import shutil
import signal

import pytest
import torch
from safetensors.torch import load_file
from support.commands import main
from support.remote_objects import until
from support.small_checkpoints import path_of
from support.small_checkpoints import steps as saved_steps
from support.train_workers import train

from gosgd.trainers.checkpoints.file_format import read, read_metadata, to_tensor_file
from gosgd.trainers.run_files.run_directory import read_lines

CONFIG = """
name: small
data: {name: digits, batch_size: 32}
model: {name: mlp, hidden: [4]}
optimizer: {name: sgd, lr: 1e-9, momentum: 0.9}
train: {steps: 4}
run: {checkpoint_every: 500, tensorboard: false}
"""
METHODS = {
    "gosgd": "{method: gosgd, rho: 0.5}",
    "p2p": "{method: p2p}",
    "async_diloco": "{method: async_diloco, period: 2}",
    "downpour": "{method: downpour, n_push: 3, n_fetch: 3}",
    "easgd": "{method: easgd, mode: async, beta: 0.5, tau: 1}",
    "fully_sync": "{method: fully_sync}",
}


def launch(source, folder, workers, *more):
    assert main(["train", str(source), f"run.dir={folder}", f"run.workers={workers}", *more]) == 0


def stopped_run(tmp_path, method, *workers):
    """Create an interrupted run whose weights equal the number of steps they contain. Return its config and folder.

    Each entry of `workers` gives a checkpoint's local step, its global step, and the global step of its weights.
    """
    source, folder = tmp_path / "small.yaml", tmp_path / "run"
    source.write_text(CONFIG)
    launch(source, folder, len(workers), f"exchange={METHODS[method]}", "train.stop=each")
    checkpoints = folder / "checkpoints"
    shutil.rmtree(checkpoints / "server", ignore_errors=True)  # as if killed before the server's first snapshot
    for rank, (step, job_step, contained) in enumerate(workers):
        path = path_of(checkpoints, rank, saved_steps(checkpoints, rank)[-1])
        about, state = read(path)
        state["vector"] = torch.full_like(state["vector"], contained)
        changed = {"job_step": job_step, "center": state["vector"].clone(), "version": contained}
        state["exchange"] |= {name: value for name, value in changed.items() if name in state["exchange"]}
        about = dataclasses.replace(about, step=step, job_step=job_step, weights_step=contained)
        if step:  # a worker saves nothing before its first step
            to_tensor_file(about, state).write(path_of(checkpoints, rank, step))
        path.unlink()
    return source, folder


def steps_in_resumed_model(source, folder, method, workers=2):
    more = [f"exchange={METHODS[method]}", "train.stop=total", "train.steps=310", "--resume", "auto"]
    launch(source, folder, workers, *more)
    weights = torch.cat([one.flatten() for one in load_file(folder / "final/model.safetensors").values()])
    return weights.mean().item()


@pytest.mark.slow
@pytest.mark.parametrize("method", ["gosgd", "async_diloco", "p2p", "downpour", "easgd"])
def test_worker_that_left_early_resumes_from_newest_weights(tmp_path, method):
    source, folder = stopped_run(tmp_path, method, (20, 20, 20), (580, 300, 300))
    assert steps_in_resumed_model(source, folder, method) == pytest.approx(300, abs=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["gosgd", "downpour"])
def test_resume_with_single_worker_loads_newest_peer_weights(tmp_path, method):
    source, folder = stopped_run(tmp_path, method, (20, 20, 20), (580, 300, 300))
    assert steps_in_resumed_model(source, folder, method, workers=1) == pytest.approx(300, abs=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["async_diloco", "fully_sync"])
def test_stale_weights_of_unresponsive_worker_are_discarded_on_resume(tmp_path, method):
    source, folder = stopped_run(tmp_path, "async_diloco", (20, 301, 20), (580, 300, 300))
    assert steps_in_resumed_model(source, folder, method) == pytest.approx(300, abs=0.01)


@pytest.mark.slow
def test_async_diloco_resumes_from_newest_weights_even_if_barely_newer(tmp_path):
    source, folder = stopped_run(tmp_path, "async_diloco", (297, 297, 297), (303, 300, 300))
    assert steps_in_resumed_model(source, folder, "async_diloco") == pytest.approx(300, abs=0.01)


@pytest.mark.slow
def test_workers_that_stopped_together_keep_their_own_weights(tmp_path):
    source, folder = stopped_run(tmp_path, "gosgd", (298, 298, 298), (302, 300, 300))
    assert steps_in_resumed_model(source, folder, "gosgd") == pytest.approx(299, abs=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["gosgd", "async_diloco", "p2p", "downpour"])
@pytest.mark.in_ci("gosgd")
def test_steps_count_although_no_worker_had_heard_of_them_when_it_saved(tmp_path, method):
    source, folder = stopped_run(tmp_path, method, (20, 18, 18), (20, 19, 19))
    launch(source, folder, 2, f"exchange={METHODS[method]}", "train={steps: 25, stop: each}", "--resume", "auto")
    summary = json.loads((folder / "final/summary.json").read_text())
    assert (summary["steps"], summary["steps_total"]) == (25, 50)


# Each case has every worker's (local step, global step), and the steps at which the workers resume.
STOPPED_WORKERS = {
    "second_not_begun": ([(13, 6), (0, 0)], [13, 0]),
    "first_not_begun": ([(0, 0), (13, 6)], [0, 13]),
    "finished_early": ([(60, 35), (50, 55)], [60, 50]),
    "checkpoint_lost": ([(30, 25), (0, 0)], [30, 25]),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", STOPPED_WORKERS)
@pytest.mark.parametrize("method", ["gosgd", "async_diloco", "p2p", "downpour", "easgd"])
@pytest.mark.in_ci("downpour-first_not_begun", "gosgd-finished_early", "gosgd-checkpoint_lost")
def test_with_stop_each_a_worker_takes_exactly_its_remaining_steps(tmp_path, capfd, method, case):
    workers, first_steps = STOPPED_WORKERS[case]
    source, folder = stopped_run(tmp_path, method, *((step, job_step, job_step) for step, job_step in workers))
    logs = [folder / f"workers/{rank}/metrics.jsonl" for rank in range(2)]
    for log in logs:
        log.unlink()
    settings = "train={steps: 60, stop: each}", "run.checkpoint_every=0", "run.log_every=1", "run.eval_at_start=true"
    launch(source, folder, 2, f"exchange={METHODS[method]}", *settings, "--resume", "auto")
    for log, first_step in zip(logs, first_steps, strict=True):
        assert [line["step"] for line in read_lines(log) if "loss" in line] == [*range(first_step + 1, 61)]
    job_step = max(job_step for _, job_step in workers)
    assert json.loads((folder / "final/summary.json").read_text())["steps"] == job_step + (120 - sum(first_steps)) // 2
    assert ("its own step is unknown" in capfd.readouterr().err) == (case == "checkpoint_lost")
    assert all(line["step"] > 0 for line in read_lines(folder / "metrics.jsonl")), "these are not the initial weights"
    weights = torch.cat([one.flatten() for one in load_file(folder / "final/model.safetensors").values()])
    assert weights.mean().item() == pytest.approx(job_step, abs=0.01)


def test_checkpoint_of_unresponsive_worker_records_weight_staleness(tmp_path):
    source, checkpoints = tmp_path / "small.yaml", tmp_path / "run" / "checkpoints"
    source.write_text(CONFIG)

    def freeze_until_the_stop(handles, steps):
        until(lambda: steps(0) > 0)
        handles[0].signal(signal.SIGSTOP)
        frozen_at = steps(1)
        until(lambda: steps(1) > frozen_at + 100)
        for handle, number in (
            (handles[0], signal.SIGTERM),
            (handles[0], signal.SIGCONT),
            (handles[1], signal.SIGTERM),
        ):
            handle.signal(number)

    given = ["exchange={method: gosgd}", "train.steps=100000"]
    train(source, tmp_path / "run", 2, *given, pause_s=0.002, meanwhile=freeze_until_the_stop)
    frozen, other = (read_metadata(path_of(checkpoints, rank, saved_steps(checkpoints, rank)[-1])) for rank in (0, 1))
    assert frozen.weights_step + 40 < min(frozen.job_step, other.weights_step)


COUNTING_LOOP = """
import torch

def main(worker):
    model = torch.nn.ParameterList([torch.zeros(4096)])
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    worker.attach(model, optimizer, evaluate=lambda model: {"counted": model[0].mean()})
    for step in worker.steps():
        model[0].grad = torch.full_like(model[0], -float(step < 12))
        optimizer.step()
"""


@pytest.mark.slow
def test_async_diloco_keeps_the_updates_in_transit_and_its_error_feedback(tmp_path, monkeypatch):
    """The weights count the first 12 steps. Later steps add nothing and only deliver the error feedback."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "counting.py").write_text(COUNTING_LOOP)
    (tmp_path / "job.yaml").write_text("name: job\nloop: {name: 'counting:main'}\ntrain: {steps: 12, stop: each}")
    method = "exchange={method: async_diloco, period: 1, bits: 1, outer_lr: 1, outer_momentum: 0, error_feedback: 1}"
    launch("job.yaml", "run", 3, method, "simulate={step_time: 1, latency: 2.5s}")
    launch("job.yaml", "run", 3, method, "train.steps=30", "--resume", "auto")
    assert json.loads((tmp_path / "run/final/summary.json").read_text())["counted"] == pytest.approx(12, abs=0.05)
