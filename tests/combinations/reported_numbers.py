"""Invariants of the bytes, times and consensus errors that the report of a tiny job shows."""

import csv
import itertools
from pathlib import Path
from statistics import fmean

import pytest
import torch
from observed_workers import read_states
from trainer_options import SYNCHRONOUS

import gosgd
from gosgd.launch.experiments.report import tables
from gosgd.launch.experiments.report.curves import worker_curve
from gosgd.launch.experiments.sweep.comparison import read_runs

BYTES = "sent_bytes_per_worker"
KEYS = ("step", "loss", "consensus_error", "consensus_error_after_exchange", BYTES, "simulated_seconds")


def numbers(run, table=tables.curves_csv):
    rows = csv.DictReader(table(read_runs([Path(run)])).decode().splitlines())
    return [{key: float(row[key]) for key in KEYS if row.get(key)} for row in rows]


def consensus_error(states):
    weights = torch.tensor([state.weights for state in states], dtype=torch.float64)
    return pytest.approx((weights - weights.mean(0)).square().sum().item(), rel=1e-5, abs=1e-10)


def possible_states(job, point, moment="after"):
    """Return the combinations of worker states to which an evaluation, or the final summary, may refer."""
    candidates = []
    for states in map(read_states, job.ranks):
        if job.row["method"] in SYNCHRONOUS:
            step = point.get("step", states[-1].step)
            candidates.append([state for state in states if state.step == step and state.moment in (moment, "start")])
        elif "step" not in point:
            candidates.append(states[-1:])
        elif job.row["time"]:
            earlier = [state for state in states if state.time < point["simulated_seconds"]]
            candidates.append(earlier[-1:] + [state for state in states if state.time == point["simulated_seconds"]])
        else:
            candidates.append([state for state in states if state.moment != "before"])
    combinations = itertools.product(*candidates)
    if job.row["time"] and "step" in point:
        return [states for states in combinations if int(fmean(state.step for state in states)) == point["step"]]
    return list(combinations)


def reported_points():
    *evaluations, final = numbers("uninterrupted")
    del final["step"]
    return [*evaluations, final, *numbers("uninterrupted", tables.runs_csv)]


def check_bytes(job):
    for point in reported_points():
        assert point[BYTES] in {fmean(state.sent_bytes for state in states) for states in possible_states(job, point)}


def check_consensus_error(job):
    # In real time, a slow worker may not have published its weights yet, and the error is then None.
    for line in gosgd.open_run("uninterrupted").metrics:
        assert (line["consensus_error"] is None) == (line["workers"] < len(job.ranks))
    for point in reported_points():
        if "step" in point and "consensus_error" not in point:
            continue
        assert point["consensus_error"] in list(map(consensus_error, possible_states(job, point, "before"))), point
        if "consensus_error_after_exchange" in point:
            assert point["consensus_error_after_exchange"] in list(map(consensus_error, possible_states(job, point)))


def assert_same_numbers(run):
    by_step = {point["step"]: point for point in numbers(run)}
    for point in numbers("uninterrupted"):
        assert by_step[point["step"]] == pytest.approx(point, rel=1e-4, abs=1e-10)
    (result,), (expected,) = (numbers(name, tables.runs_csv) for name in (run, "uninterrupted"))
    assert result == pytest.approx(expected, rel=1e-4, abs=1e-10)


def check_numbers_after_resume(job):
    assert_same_numbers("run")


def check_numbers_after_kill(job):
    job.train("restarted", "run.checkpoint_every=2", "run.restarts=1", KILLED_STEP="7")
    assert_same_numbers("restarted")
    whole, killed = (worker_curve(run, "loss") for run in read_runs([Path("uninterrupted"), Path("restarted")]))
    assert killed.values == pytest.approx(whole.values, rel=1e-4)


def check_other_intervals(job):
    job.train("frequent", "run.eval_every=1", "run.log_every=2", "run.checkpoint_every=5")
    assert_same_numbers("frequent")
