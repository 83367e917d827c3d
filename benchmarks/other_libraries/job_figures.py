"""Figures of a job, computed from its step log.

The loss of a job is the mean training loss over the last `20 M` batches of all workers in order of time.
"""

from typing import Any

import numpy as np

from benchmarks.other_libraries.job_files import Steps, Task
from benchmarks.other_libraries.job_processes import FINISHED, JobResult

AVERAGED = 20
"""Batches of each worker in the job's loss."""

Found = dict[str, Any]


def merged(steps: list[Steps]) -> Steps:
    """Steps of all workers in order of time."""
    together = np.concatenate(steps)
    return together[np.argsort(together[:, 0], kind="stable")]


def reached(steps: list[Steps], target: float) -> float | None:
    """Time at which the loss of the job reached the target, on the clock of the log; None if it did not."""
    rows = merged(steps)
    width = AVERAGED * len(steps)
    if len(rows) < width:
        return None
    means = np.convolve(rows[:, 1], np.full(width, 1 / width), "valid")
    below = np.flatnonzero(means <= target)
    return float(rows[below[0] + width - 1, 0]) if len(below) else None


def longest_gap(steps: Steps, since: float) -> float:
    """Longest time in seconds between two steps of a worker after `since`."""
    ends = steps[steps[:, 0] >= since, 0]
    return float(np.diff(np.array([since, *ends])).max())


def figures(job_result: JobResult, task: Task, target: float) -> Found:
    """Figures of a job; times in seconds from the start of training."""
    found: Found = {"outcome": job_result.outcome, "said": job_result.message}
    if not any(len(steps) for steps in job_result.steps):
        return found
    began = max(result["began"] for result in job_result.results) if job_result.results else _began(job_result.steps)
    first = job_result.steps[0]
    end = float(first[-1, 0]) if len(first) else began
    when = reached(job_result.steps, target) if job_result.outcome == FINISHED else None
    found |= {
        "steps": [len(steps) for steps in job_result.steps],
        "seconds": end - began,
        "target_s": None if when is None else when - began,
        "last_loss": float(merged(job_result.steps)[-AVERAGED * task.workers :, 1].mean()),
    }
    if job_result.outcome == FINISHED:
        # A worker that need not wait for the others makes steps after worker 0 has made its last.
        within = sum(int((steps[:, 0] <= end).sum()) for steps in job_result.steps)
        found["samples_per_s"] = within * task.batch_size / (end - began)
    if job_result.results:
        found["met_per_step"] = sum(result["met"] for result in job_result.results) / sum(
            len(job_result.steps[rank]) for rank in range(len(job_result.results))
        )
        found["turns"] = [turn for result in job_result.results for turn in result["turns"]]
        found["plain_s"] = [result["plain_s"] for result in job_result.results]
    if job_result.killed is not None:
        found["steps_after"] = int((first[:, 0] > job_result.killed).sum())
        if job_result.outcome == FINISHED:
            found["longest_gap_s"] = longest_gap(first, job_result.killed)
    return found


def _began(steps: list[Steps]) -> float:
    """Start of a job without results: the time of its first logged step."""
    return min(float(one[0, 0]) for one in steps if len(one))
