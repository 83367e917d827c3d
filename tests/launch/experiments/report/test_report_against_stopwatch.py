"""Throughput and wall-clock times agree with the samples and timestamps that the model itself has recorded.

A time is checked against the recorded events just before and after it, so the speed of the machine does not matter.
"""

import json
import os
import time
from pathlib import Path

import pytest
import torch
from support import single_worker
from support.run_files import lines
from support.simulated_jobs import train
from test_report_groups import figures, rows_of

from gosgd.launch.experiments.report import tables
from gosgd.launch.experiments.report.target import Target
from gosgd.launch.experiments.sweep.comparison import read_runs
from gosgd.trainers.worker.training_state import TrainingState

pytestmark = pytest.mark.slow
STEPS, LOG_EVERY, BATCH_SIZE = 20, 5, 8
FILE_CLOCK_TICK_S = 0.02


def record(event, samples=0):
    if "RANK" in os.environ:
        with Path(f"stopwatch-{os.environ['RANK']}.jsonl").open("a") as file:
            print(json.dumps({"event": event, "time": time.time(), "samples": samples}), file=file)


class Timed(torch.nn.Linear):
    def __init__(self):
        super().__init__(15, 16)
        record("built")

    def forward(self, inputs):
        record("train" if self.training else "evaluate", len(inputs))
        return super().forward(inputs)


def recorded(rank, event, key="time"):
    return [line[key] for line in lines(Path(f"stopwatch-{rank}.jsonl")) if line["event"] == event]


def train_timed(*overrides):
    return train("run", f"model={{name: '{__name__}:Timed'}}", "simulate=null", "run.workers=2", *overrides)


@pytest.fixture(autouse=True)
def working_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def check_totals(keys=("seconds", "seconds_of_all_jobs")):
    (run,) = read_runs([Path("run")])
    (row,) = rows_of(tables.runs_csv([run]))
    passes = sorted(recorded(0, "train") + recorded(1, "train"))
    built = min(recorded(0, "built") + recorded(1, "built"))
    saved = Path("run/final/model.safetensors").stat().st_mtime
    assert built < run.began < passes[0]
    for key in keys:
        assert passes[-1] - passes[0] < float(row[key]) < saved - built + FILE_CLOCK_TICK_S
    return run, float(row["samples_per_second"]) * float(row["seconds"])


@pytest.mark.parametrize(
    "overrides",
    [["train.stop=each", "train.grad_accum_steps=2"], ["exchange={method: balanced_sync, split: [1, 3]}"]],
    ids=["gosgd", "balanced_sync"],
)
@pytest.mark.in_ci("gosgd")
def test_throughput_of_the_job_and_of_each_worker(overrides):
    train_timed(*overrides)
    run, samples = check_totals()
    assert samples == pytest.approx(sum(recorded(0, "train", "samples") + recorded(1, "train", "samples")))
    (figure,) = figures("pace", Path("run"))
    for rank in range(2):
        times, sizes = [*recorded(rank, "train"), time.time()], recorded(rank, "train", "samples")
        seconds, rates = figure.axes[0].get_lines()[rank].get_data()
        interval = LOG_EVERY * len(sizes) // STEPS  # a step may have several micro-batches
        for start, end_s, rate in zip(range(0, len(sizes), interval), seconds, rates, strict=True):
            end = start + interval
            before = times[start - 1] if start else recorded(rank, "built")[0]
            assert times[end - 1] < run.began + end_s < times[end]
            assert times[end - 1] - times[start] < LOG_EVERY / rate < times[end] - before
    if run.method == "balanced_sync":
        (figure,) = figures("split", Path("run"))
        tops = [area.get_paths()[0].vertices[:, 1].max() for area in figure.axes[0].collections]
        assert tops == [recorded(0, "train", "samples")[0], 2 * BATCH_SIZE]


def test_a_wait_for_the_metrics_does_not_postpone_the_start(monkeypatch):
    """Simulate a GPU, on which reading the metrics blocks until the queued steps have finished."""
    really, called = TrainingState.figures, []

    def slowly(self):
        called.append(time.time())
        time.sleep(0.5)
        return really(self)

    monkeypatch.setattr(TrainingState, "figures", slowly)
    single_worker.train("digits", "run.log_every=1")
    (run,) = read_runs([Path("run")])
    assert run.began < called[0]
    assert run.workers[0][0]["seconds"] > 0.5


def test_an_evaluation_is_dated_between_its_step_and_its_first_batch():
    train_timed("exchange={method: persyn, tau: 5}")
    (run,) = read_runs([Path("run")], Target.parse("loss=100"))
    rows = rows_of(tables.curves_csv([run]))
    assert [int(row["step"]) for row in rows] == [5, 10, 15, 20]
    for row in rows:
        trained = max(recorded(rank, "train")[int(row["step"]) - 1] for rank in range(2))
        evaluated = min(moment for rank in range(2) for moment in recorded(rank, "evaluate") if moment > trained)
        assert trained < run.began + float(row["seconds"]) < evaluated, row["step"]
    assert rows_of(tables.runs_csv([run]))[0]["seconds_to_target"] == rows[0]["seconds"]


def test_after_a_restart_the_report_has_the_whole_time_and_the_last_throughput(monkeypatch):
    monkeypatch.setenv("FAULT", "SIGKILL")
    summary = train_timed("exchange={method: persyn, tau: 1}", "run.checkpoint_every=7")
    run, samples = check_totals(["seconds_of_all_jobs"])
    last_steps = sum(moment > recorded(0, "built")[-1] for moment in recorded(0, "train"))
    assert (summary["steps_total"], samples) == pytest.approx((2 * STEPS, 2 * last_steps * BATCH_SIZE))
    (figure,) = figures("faults", Path("run"))
    (failures,) = (line for line in figure.axes[0].get_lines() if line.get_label() == "failure")
    (seconds,) = (seconds for seconds, rank in failures.get_xydata() if rank == 1)  # rank 0 may fail as a result
    assert recorded(1, "train")[11] < run.began + seconds < recorded(1, "built")[-1]
