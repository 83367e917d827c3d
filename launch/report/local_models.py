"""Averages the workers' evaluations of their local models."""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

MetricsLine = dict[str, Any]
LOCAL = "local_"
_FINAL = math.inf


class LocalEvaluations(NamedTuple):
    """The mean over all local models at the evaluations of the consensus model.

    Attributes:
        lines: with the step, the time at which the slowest worker got there, and `test_local_NAME` for each metric.
        final: `local_NAME` before the final average; None unless all workers have reported it.
        incomplete: the number of evaluations that are left out because a worker is missing.
    """

    lines: Sequence[MetricsLine] = ()
    final: MetricsLine | None = None
    incomplete: int = 0


def average_local_models(
    evaluations: Sequence[MetricsLine],
    workers: dict[int, list[MetricsLine]],
    config: MetricsLine,
    environment: MetricsLine,
    summary: MetricsLine,
    events: Sequence[MetricsLine],
) -> LocalEvaluations:
    """Match the workers' lines with the evaluations of the consensus model. The arguments are those of `RunData`."""
    by_step: dict[float, dict[int, MetricsLine]] = defaultdict(dict)
    for rank, lines in workers.items():
        evaluated = [line for line in lines if "test_loss" in line]
        for line in evaluated:
            is_final = line is evaluated[-1] and _ends_training(line, config, environment, summary)
            by_step[_FINAL if is_final else _evaluation_step(line, config)][rank] = line
    if not events and not environment.get("job"):
        # A worker evaluates at the end of the step in which an evaluation falls due. One slow step can span several.
        for later, step in itertools.pairwise(sorted(by_step, reverse=True)):
            by_step[step] = by_step[later] | by_step[step]

    consensus = {line["step"]: line for line in evaluations}
    if evaluations and summary and not summary.get("interrupted"):
        consensus[_FINAL] = consensus.pop(evaluations[-1]["step"])
    founders = set(range(environment.get("workers", len(workers))))
    matched = [step for step in consensus if step in by_step]
    means = {step: _mean(list(by_step[step].values())) for step in matched if founders <= by_step[step].keys()}
    averaged = []
    for step, mean in means.items():
        parts = [consensus[step], *by_step[step].values()]
        times: MetricsLine = {
            key: max(part[key] for part in parts) for key in ("time", "simulated_seconds") if key in parts[0]
        }
        metrics = {f"test_{name}": value for name, value in mean.items()}
        averaged.append({"step": parts[0]["step"]} | times | metrics)
    return LocalEvaluations(averaged, means.get(_FINAL), len(matched) - len(means))


def _ends_training(line: MetricsLine, config: MetricsLine, environment: MetricsLine, summary: MetricsLine) -> bool:
    if "eval_step" in line:
        return bool(line.get("eval_final"))
    position = line["step" if config.get("train.stop") == "each" else "job_step"]
    return bool(summary) and (summary.get("stopped_early") or position >= environment.get("steps", summary["steps"]))


def _evaluation_step(line: MetricsLine, config: MetricsLine) -> int:
    """Return `eval_step`, which run directories before version 9 lack."""
    every = config.get("run.eval_every") or 1
    return int(line.get("eval_step", line["job_step"] // every * every))


def _mean(lines: Sequence[MetricsLine]) -> MetricsLine:
    """Weight the workers by their held-out samples. A metric is None if it is not finite for one of them."""
    counts = [line.get("eval_count", 1) for line in lines]
    mean = {}
    for key in lines[0]:
        if key.startswith("test_"):
            values: list[Any] = [line.get(key) for line in lines]
            mean[LOCAL + key.removeprefix("test_")] = (
                None if None in values else float(np.average(values, weights=counts))
            )
    return mean
