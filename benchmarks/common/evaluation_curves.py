"""Held-out loss and accuracy of a run by step and by time, from the evaluations in its metrics.

The worker with the lowest rank evaluates and does not train meanwhile. With a collective method all workers wait for
it, so the duration of each evaluation is subtracted from the time.
"""

import statistics
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.common import train_command
from gosgd.trainers.run_files.run_directory import RunDirectory


def points(folder: Path, together: bool, batch_size: int) -> list[dict[str, Any]]:
    """Return the evaluations of a run in order of time.

    Args:
        together: whether all workers wait while one evaluates.
        batch_size: batch size of a worker.

    `step` is the newest step among the averaged snapshots. `seconds` is the time from the first step to the snapshot,
    without evaluations and without the time between an interruption and the continuation of the run. `training_loss` is
    the mean over the workers at `evaluated_step`, the step of the evaluating worker.
    """
    evaluations = _last_of_each_step(folder / "metrics.jsonl")
    logs = [_last_of_each_step(path) for path in sorted(folder.glob("workers/*/metrics.jsonl"))]
    if RunDirectory(folder).job_number() > 0:
        stops = _stops(logs[0], batch_size)
        for line in (*logs[0], *evaluations):
            line["time"] -= sum(seconds for end, seconds in stops if line["time"] >= end)
    began = _start(logs[0], batch_size)
    pauses = _pauses(logs[0], [line["step"] for line in evaluations])
    found = []
    paused = 0.0
    for line, pause in zip(evaluations, pauses, strict=True):
        if together:
            paused += pause
        else:
            paused = pause
        there = [entry["loss"] for log in logs for entry in log if entry["step"] == line["step"]]
        found.append(
            {
                "step": line["newest_step"],
                "evaluated_step": line["step"],
                "oldest_step": line["oldest_step"],
                "seconds": line["time"] - began - paused,
                "seconds_recorded": line["time"] - began,
                **{name: value for name, value in line.items() if name.startswith("test_")},
                "consensus_error": line["consensus_error"],
                "training_loss": statistics.fmean(there) if there else None,
            }
        )
    return found


def _last_of_each_step(path: Path) -> list[dict[str, Any]]:
    """Read the last metrics line of each step, because a resumed run repeats the steps after its checkpoint."""
    return list({line["step"]: line for line in train_command.lines(path)}.values())


def _stops(log: list[dict[str, Any]], batch_size: int) -> list[tuple[float, float]]:
    """Compute the end and the duration of each time without training from the samples per second in the lines."""
    stops = []
    for before, line in pairwise(log):
        end = line["time"] - (line["step"] - before["step"]) * batch_size / line["samples_per_second"]
        stops.append((end, max(0.0, end - before["time"])))
    return stops


def _start(log: list[dict[str, Any]], batch_size: int) -> float:
    """Compute the time of the first step from the samples per second in the first line."""
    first = log[0]
    return float(first["time"] - first["step"] * batch_size / first["samples_per_second"])


def _pauses(log: list[dict[str, Any]], evaluated: list[int]) -> list[float]:
    """Estimate the duration of each evaluation from how much later than usual the next line was written.

    An evaluation without a following line takes the median of the others.
    """
    after: dict[int, float] = {}
    others: list[float] = []
    for before, line in pairwise(log):
        taken = float(line["time"] - before["time"])
        if before["step"] in evaluated:
            after[before["step"]] = taken
        else:
            others.append(taken)
    usual = statistics.median(others) if others else 0.0
    known = {step: max(0.0, taken - usual) for step, taken in after.items()}
    return [known.get(step, statistics.median(known.values()) if known else 0.0) for step in evaluated]
