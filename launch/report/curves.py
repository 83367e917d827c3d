"""Metrics over steps, seconds and sent bytes, and their mean and deviation over the runs of a group."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gosgd.launch.report.run_reader import SIMULATED, MetricsLine, RunData, job_step

Array = NDArray[np.float64]


class Curve(NamedTuple):
    """Values [n] in the order of their steps, with the seconds and the bytes per worker until then. NaN is unknown."""

    steps: Array
    seconds: Array
    sent_bytes: Array
    values: Array


class Band(NamedTuple):
    """The mean of curves, and the sample standard deviation [n] of their values; None for a single curve."""

    mean: Curve
    deviation: Array | None


def lines_by_step(run: RunData, lines: Sequence[MetricsLine]) -> dict[int, MetricsLine]:
    """Sort lines by their step. Of a step that was repeated after a restart, the last line counts."""
    # In simulated time a step repeats only if a straggler of `none` takes over the evaluations, much later.
    ordered = reversed(lines) if run.is_simulated else lines
    return dict(sorted({job_step(line): line for line in ordered}.items()))


def curve_of(run: RunData, lines: Sequence[MetricsLine], key: str) -> Curve | None:
    """Return a value of lines."""
    by_step = lines_by_step(run, [line for line in lines if key in line])
    kept = list(by_step.values())
    values = np.array([line[key] for line in kept], float)
    if not np.isfinite(values).any():
        return None
    steps = np.array(list(by_step), float)
    return Curve(steps, np.array(run.seconds(kept)), sent_until(run, steps), values)


def evaluation_curve(run: RunData, key: str) -> Curve | None:
    """Return a value of the evaluations of the consensus model or of the local models."""
    return curve_of(run, run.all_evaluations, key)


def worker_curve(run: RunData, key: str) -> Curve | None:
    """Return the mean of the workers' lines in each interval of `run.log_every` steps of the job."""
    every = run.config.get("run.log_every", 1)
    intervals = defaultdict(list)
    for line in run.worker_lines:
        if key in line:
            intervals[-(-job_step(line) // every)].append(line)
    clock = SIMULATED if run.is_simulated else "time"
    means = [
        {
            "step": fmean(map(job_step, lines)),
            clock: fmean(line[clock] for line in lines),
            key: fmean(np.nan if line[key] is None else line[key] for line in lines),
        }
        for lines in intervals.values()
    ]
    return curve_of(run, means, key)


def cost_to_target(run: RunData) -> tuple[float, float | None] | None:
    """Return the seconds and the bytes per worker until the first evaluation that reaches the run's target."""
    reached = None if run.target is None else run.target.first_reaching(run.all_evaluations)
    if reached is None:
        return None
    (sent,) = sent_until(run, np.array([reached["step"]], float))
    return max(0.0, *run.seconds([reached])), None if run.sent_bytes is None else float(sent)


def sent_until(run: RunData, steps: Array) -> Array:
    """Return the mean of the workers' bytes at steps of the job, interpolated between their lines."""
    if run.sent_bytes is None:
        return np.full_like(steps, np.nan)
    total = np.zeros_like(steps)
    for lines in run.workers.values():
        reached = np.maximum.accumulate([0, *map(job_step, lines)])  # a restart may go back to a checkpoint
        total += np.interp(steps, reached, np.cumsum([0, *(line["new_sent_bytes"] for line in lines)]))
    return total / len(run.workers)


def band_of(curves: Sequence[Curve], are_complete: bool) -> Band:
    """Average curves at equal steps, in the range that all of them cover.

    Args:
        are_complete: whether the runs have finished. Their last points then belong together, although asynchronous jobs
            end at slightly different steps.
    """
    if len(curves) == 1:
        return Band(curves[0], None)
    steps = min((curve.steps for curve in curves), key=lambda steps: steps[-1])
    if are_complete:
        steps = steps[:-1]
    steps = steps[steps >= max(curve.steps[0] for curve in curves)]
    aligned = []
    for curve in curves:
        own_steps = np.append(steps, curve.steps[-1]) if are_complete else steps
        aligned.append([np.interp(own_steps, curve.steps, quantity) for quantity in curve])
    stacked = np.array(aligned)  # [runs, fields of Curve, n]
    return Band(Curve(*stacked.mean(0)), stacked[:, -1].std(0, ddof=1))
