"""The step, time, bytes and consensus error of an evaluation are those of the evaluated weights."""

import itertools
import json
import os
from pathlib import Path

import pytest
import torch
from support.commands import main
from support.remote_objects import until
from support.run_files import lines
from support.simulated_jobs import IRREGULAR, JOB, DisturbedSGD, outcome, train

from gosgd.launch.experiments.report.curves import evaluation_curve, worker_curve
from gosgd.launch.experiments.report.groups import group_runs
from gosgd.launch.experiments.report.notes import notes
from gosgd.launch.experiments.sweep.comparison import read_runs

pytestmark = pytest.mark.slow
MODEL_BYTES = 1024
SILENT = "exchange={method: gosgd, rho: 0, compensate: false}"
ASYNCHRONOUS = {
    "gosgd": "exchange={method: gosgd, rho: 0.5}",
    "downpour": "exchange={method: downpour, n_push: 2, n_fetch: 2}",
    "easgd": "exchange={method: easgd, mode: async, tau: 2}",
    "none": "exchange={method: none}",
}


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def curve(name, key="test_loss"):
    return evaluation_curve(*read_runs([Path(name)]), key)


@pytest.mark.parametrize("method", ASYNCHRONOUS)
@pytest.mark.in_ci("gosgd")
def test_a_stalled_worker_does_not_delay_evaluations(method):
    stall = "simulate.step_time=support.simulated_jobs:stalling"
    train("run", ASYNCHRONOUS[method], stall, "run.eval_every=3", "run.eval_local=true", "train.stop=each")
    # After three seconds, the global step advances by two thirds per second.
    for key in ("test_loss", "test_local_loss"):
        assert curve("run", key).steps.tolist()[:4] == [3, 6, 9, 12]
        assert curve("run", key).seconds.tolist()[:4] == [3, 8, 12, 17]


@pytest.mark.parametrize("method", ASYNCHRONOUS)
@pytest.mark.in_ci("easgd")
def test_evaluations_in_the_middle_of_steps_do_not_change_training(method):
    for name, interval in (("often", 1), ("never", 0)):
        train(name, ASYNCHRONOUS[method], IRREGULAR, f"run.eval_every={interval}")
    assert outcome("often")[0] == outcome("never")[0]
    assert curve("often").steps.tolist()[:19] == list(range(1, 20))


def test_gossip_without_messages_reports_the_numbers_of_independent_workers():
    for name, exchange in (("silent", SILENT), ("apart", ASYNCHRONOUS["none"])):
        train(name, exchange, "train.stop=each", "simulate.step_time=[2.5, 1, 1.5]")
    for key in ("consensus_error", "test_loss"):
        assert curve("silent", key).values == pytest.approx(curve("apart", key).values)


def test_bytes_are_exact_between_log_lines_and_after_a_kill(monkeypatch):
    monkeypatch.setenv("FAULT", "SIGKILL")
    exchange = "exchange={method: matrix, schedule: 'support.simulated_jobs:early'}"
    train("run", exchange, "run.workers=2", "run.log_every=20", "run.eval_every=4", "run.checkpoint_every=3")
    assert (curve("run").sent_bytes / MODEL_BYTES).tolist() == [4, 5, 5, 5, 5]
    assert read_runs([Path("run")])[0].sent_bytes == 5 * MODEL_BYTES


def test_a_worker_that_rejoins_keeps_the_bytes_of_its_predecessor(monkeypatch):
    monkeypatch.setenv("FAULT", "SIGKILL")
    exchange = "exchange={method: easgd, mode: async, tau: 1}"
    summary = train("run", exchange, "simulate=null", "train.stop=each", "run.log_every=7")
    assert lines(Path("run/workers/1/metrics.jsonl"))[-1]["total_sent_bytes"] == 20 * 2 * MODEL_BYTES
    assert summary["sent_bytes_per_worker"] == 20 * 2 * MODEL_BYTES


def test_bytes_include_what_finished_workers_forward():
    exchange = "exchange={method: gosgd, rho: 1, trace: events}"
    summary = train("run", exchange, "run.workers=2", "train.stop=each", "simulate.step_time=[1, 4]")
    pushes = sum(event["do"] == "push" for path in Path("run/trace").glob("*.jsonl") for event in lines(path))
    # One push belongs to the final average and is not counted.
    assert 2 * summary["sent_bytes_per_worker"] == (pushes - 1) * MODEL_BYTES


class CheckpointedSGD(DisturbedSGD):
    def step(self):
        if self.calls == 11 and "FAULT" in os.environ:  # checkpoints are written in the background
            until(lambda: len(list(Path("killed/checkpoints").glob("*/step-*.safetensors"))) >= 2)
        super().step()


@pytest.mark.parametrize("checkpoint_every", [7, 11])
@pytest.mark.in_ci("7")
def test_a_kill_does_not_change_the_training_curve(monkeypatch, checkpoint_every):
    optimizer = f"optimizer={{name: '{__name__}:CheckpointedSGD', lr: 0.05}}"
    job = optimizer, "exchange={method: persyn, tau: 1}", "run.workers=2", "simulate=null"
    train("whole", *job)
    monkeypatch.setenv("FAULT", "SIGKILL")
    train("killed", *job, f"run.checkpoint_every={checkpoint_every}")
    for key in ("loss", "accuracy"):
        whole, killed = (worker_curve(run, key) for run in read_runs([Path("whole"), Path("killed")]))
        assert killed.steps.tolist() == whole.steps.tolist()
        assert killed.values == pytest.approx(whole.values)


class StallingSGD(torch.optim.SGD):
    """Worker 0 advances the global step to the evaluation at step 5 alone, then stalls until worker 1 has finished."""

    calls = 0

    def step(self):
        self.calls += 1
        if os.environ["RANK"] == "1":
            until(Path("stalled").exists)
        elif self.calls == 11:
            Path("stalled").touch()
            until(lambda: list(Path("run/checkpoints/worker-1").glob("step-*.safetensors")))
        super().step()


def test_a_real_stall_leaves_the_step_and_time_of_the_weights_and_a_note():
    optimizer = f"optimizer={{name: '{__name__}:StallingSGD', lr: 0.05}}"
    train("run", optimizer, "simulate=null", "run.workers=2", "train.stop=each")
    (run,) = read_runs([Path("run")])
    assert run.evaluations[0]["step"] == (10 + 20) // 2
    assert run.evaluations[0]["time"] < lines(Path("run/metrics.jsonl"))[0]["time"]
    assert any("stalled" in note and note.endswith("2 in run") for note in notes(group_runs([run])))


class SlowStartSGD(DisturbedSGD):
    """Delays worker 1's start, or its restart after $FAULT, until worker 0 has run an evaluation without it."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, lr=lr)
        if os.environ.get("RANK") == "1" and ("FAULT" not in os.environ or Path("victim").exists()):
            Path("absent").touch()
            until(lambda: Path("run/metrics.jsonl").exists() and Path("run/metrics.jsonl").read_text())

    def step(self):
        if os.environ["RANK"] == "0":
            until(Path("absent").exists)
        super().step()


@pytest.mark.parametrize("phase", ["start", "restart"])
def test_the_consensus_error_is_null_while_an_independent_worker_is_absent(monkeypatch, phase):
    if phase == "restart":
        monkeypatch.setenv("FAULT", "SIGKILL")
    optimizer = f"optimizer={{name: '{__name__}:SlowStartSGD', lr: 0.05}}"
    summary = train("run", optimizer, ASYNCHRONOUS["none"], "simulate=null", "run.workers=2")
    errors = [line["consensus_error"] for line in lines(Path("run/metrics.jsonl")) if line["workers"] == 1]
    assert set(errors) == {None}
    assert summary["consensus_error"] > 0


def test_the_final_table_names_a_disturbed_trial(monkeypatch):
    monkeypatch.setenv("FAULT", "SIGKILL")
    Path("matplotlib.py").write_text("raise ImportError")  # plots would take longer than the sweep
    Path("job.yaml").write_text(json.dumps(JOB | {"tune": {"optimizer.lr": [0.1]}}))
    assert main(["sweep", "job.yaml", "--out", "sweep"]) == 0
    assert "may not be reproducible, because a trial failed or was resumed" in Path("sweep/table.tex").read_text()


def test_the_plots_of_mass_and_staleness_follow_from_the_messages():
    pytest.importorskip("matplotlib")
    from gosgd.launch.experiments.report.charts import draw_chart

    steps = 8
    exchange = "exchange={method: gosgd, rho: 1, peers: uniform, compensate: false, trace: events}"
    train("run", exchange, "run.workers=2", f"train={{steps: {steps}, stop: each}}", "run.log_every=1")
    # In every second, worker 0 and then worker 1 pushes half its mass and merges what has arrived.
    masses, inboxes, expected = [0.5, 0.5], [0.0, 0.0], [[], []]
    for second, rank in itertools.product(range(1, steps + 1), range(2)):
        inboxes[1 - rank] = masses[rank] / 2
        masses[rank] = masses[rank] / 2 + inboxes[rank]
        expected[rank].append([second, masses[rank]])
    (mass,), (staleness,) = (draw_chart(name, group_runs(read_runs([Path("run")]))) for name in ("mass", "staleness"))
    for rank in range(2):
        assert mass.axes[0].get_lines()[rank].get_xydata().tolist() == expected[rank]
        merges = [[second, 0] for second in range(2 - rank, steps + 1)]
        assert staleness.axes[0].get_lines()[rank].get_xydata().tolist() == merges
