"""Learning curves over steps, time and bytes sent, and their mean and standard deviation across seeds."""

import itertools
from collections import defaultdict
from collections.abc import Sequence
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gosgd.launch.experiments.report.run_reader import (
    SENT_BYTES_KEY,
    SIMULATED_TIME_KEY,
    MetricsLine,
    RunData,
    global_step,
)

Array = NDArray[np.float64]


class Curve(NamedTuple):
    """A metric over steps, with the elapsed time and cumulative bytes sent per worker. NaN marks unknown values."""

    steps: Array
    seconds: Array
    sent_bytes: Array
    values: Array


class ErrorBand(NamedTuple):
    """The mean of several curves and their sample standard deviation, which is None for a single curve."""

    mean: Curve
    deviation: Array | None


def lines_by_step(run: RunData, lines: Sequence[MetricsLine]) -> dict[int, MetricsLine]:
    """Index metrics records by global step, in order. If a restart repeated a step, keep the last record."""
    # In simulated runs, a slow worker can log the same step again at a later time, so keep the first record instead.
    ordered_lines = reversed(lines) if run.is_simulated else lines
    return dict(sorted({global_step(line): line for line in ordered_lines}.items()))


def metric_curve(run: RunData, lines: Sequence[MetricsLine], key: str) -> Curve | None:
    """Return the curve of the metric `key`, or None if the records have no finite value for it."""
    records_by_step = lines_by_step(run, [line for line in lines if key in line])
    records = list(records_by_step.values())
    values = np.array([line[key] for line in records], float)
    if not np.isfinite(values).any():
        return None
    steps = np.array(list(records_by_step), float)
    return Curve(steps, np.array(run.seconds(records)), sent_bytes_at(run, records), values)


def evaluation_curve(run: RunData, key: str) -> Curve | None:
    """Return the curve of an evaluation metric, such as `test_loss`, or None if the run did not log it."""
    return metric_curve(run, run.all_evaluations, key)


def worker_curve(run: RunData, key: str) -> Curve | None:
    """Return the curve of a training metric, averaged over the workers in bins of `run.log_every` global steps."""
    log_every = run.config.get("run.log_every", 1)
    # Evaluations and resumes write additional lines, so weight each line by its steps, and date a bin by its end.
    weighted_values = defaultdict(list)
    last_lines: dict[int, dict[int, MetricsLine]] = defaultdict(dict)
    for rank, lines in run.workers.items():
        # A line without a duration has only an evaluation, and does not end the averages.
        training_lines = [line for line in lines if key in line or "samples_per_second" in line or line.get("seconds")]
        for previous, line in itertools.pairwise([{"step": 0}, *_without_repeated_steps(training_lines)]):
            if key in line:
                interval = -(-global_step(line) // log_every)
                num_steps = line.get("averaged_steps") or min(log_every, max(1, line["step"] - previous["step"]))
                weighted_values[interval].append((line[key], num_steps))
                last_lines[interval][rank] = line
    time_key = SIMULATED_TIME_KEY if run.is_simulated else "time"
    mean_records = []
    for interval, lines_by_rank in last_lines.items():
        lines = list(lines_by_rank.values())
        values, weights = np.array(weighted_values[interval], float).T
        mean_records.append(
            {
                "step": fmean(map(global_step, lines)),
                time_key: fmean(line[time_key] for line in lines),
                SENT_BYTES_KEY: _mean_sent_bytes(lines),
                key: np.average(values, weights=weights),
            }
        )
    return metric_curve(run, mean_records, key)


def _without_repeated_steps(worker_lines: Sequence[MetricsLine]) -> list[MetricsLine]:
    """Drop the lines whose steps were logged again after a restart from a checkpoint."""
    kept: list[MetricsLine] = []
    for line in worker_lines:
        if num_steps := line.get("averaged_steps"):
            # A worker that rejoins takes over a peer's step count, which may be lower, but the global step goes on.
            while kept and all(kept[-1][key] > line[key] - num_steps for key in ("step", "job_step")):
                kept.pop()
        kept.append(line)
    return kept


def _mean_sent_bytes(worker_lines: Sequence[MetricsLine]) -> float | None:
    totals: list[Any] = [line.get("total_sent_bytes") for line in worker_lines]
    return None if None in totals else fmean(totals)


def cost_to_target(run: RunData) -> tuple[float, float | None] | None:
    """Return the seconds and bytes per worker that the run needed to reach `--target`; None if it never did."""
    evaluation = None if run.target is None else run.target.first_eval_reaching(run.all_evaluations)
    if evaluation is None:
        return None
    (sent_bytes,) = sent_bytes_at(run, [evaluation])
    return max(0.0, *run.seconds([evaluation])), None if np.isnan(sent_bytes) else float(sent_bytes)


def sent_bytes_at(run: RunData, lines: Sequence[MetricsLine]) -> Array:
    """Return the bytes sent per worker up to each record. Records of earlier releases get an estimate, or NaN."""
    counts = np.array([line.get(SENT_BYTES_KEY, line.get("total_sent_bytes")) for line in lines], float)
    if (is_missing := np.isnan(counts)).any():
        counts[is_missing] = cumulative_sent_bytes(run, np.array(list(map(global_step, lines)), float))[is_missing]
    return counts


def cumulative_sent_bytes(run: RunData, steps: Array) -> Array:
    """Estimate the bytes sent per worker up to the given global steps, by interpolating between logged steps."""
    if not run.workers or any("new_sent_bytes" not in line for line in run.worker_lines):
        return np.full_like(steps, np.nan)
    total_bytes = np.zeros_like(steps)
    for lines in run.workers.values():
        logged_steps = np.maximum.accumulate([0, *map(global_step, lines)])  # steps can go back after a restart
        total_bytes += np.interp(steps, logged_steps, np.cumsum([0, *(line["new_sent_bytes"] for line in lines)]))
    return total_bytes / len(run.workers)


def average_curves(curves: Sequence[Curve], are_complete: bool) -> ErrorBand:
    """Average curves step by step, over the range of steps that all of them cover.

    Args:
        are_complete: whether the runs have finished. If so, their final points are averaged together, even though
            asynchronous jobs end at slightly different steps.
    """
    if len(curves) == 1:
        return ErrorBand(curves[0], None)
    steps = min((curve.steps for curve in curves), key=lambda steps: steps[-1])
    if are_complete:
        steps = steps[:-1]
    steps = steps[steps >= max(curve.steps[0] for curve in curves)]
    aligned_curves = []
    for curve in curves:
        curve_steps = np.append(steps, curve.steps[-1]) if are_complete else steps
        aligned_curves.append([np.interp(curve_steps, curve.steps, series) for series in curve])
    stacked_curves = np.array(aligned_curves)  # [runs, fields of Curve, n]
    return ErrorBand(Curve(*stacked_curves.mean(0)), stacked_curves[:, -1].std(0, ddof=1))
