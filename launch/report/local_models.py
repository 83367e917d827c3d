"""Averages the workers' evaluations of their local models."""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

MetricsLine = dict[str, Any]
LOCAL_PREFIX = "local_"
_FINAL_STEP = math.inf


class LocalEvaluations(NamedTuple):
    """Evaluation metrics averaged over the workers' local models, at the consensus model's evaluation steps.

    Attributes:
        lines: one record per evaluation, with the step, the slowest worker's time, and `test_local_NAME` per metric.
        final: the `local_NAME` metrics before the final weight averaging; None unless all workers reported them.
        incomplete: the number of evaluations that were skipped because a worker's result is missing.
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
    """Average the workers' local metrics at each evaluation step. See `RunData` for the arguments."""
    by_step: dict[float, dict[int, MetricsLine]] = defaultdict(dict)
    for rank, lines in workers.items():
        evaluated = [line for line in lines if "test_loss" in line]
        for line in evaluated:
            is_final = line is evaluated[-1] and _is_final_evaluation(line, config, environment, summary)
            by_step[_FINAL_STEP if is_final else _evaluation_step(line, config)][rank] = line
    if not events and not environment.get("job"):
        # One step of a slow worker can span several evaluation points, so fill the gaps with its next evaluation.
        for next_step, step in itertools.pairwise(sorted(by_step, reverse=True)):
            by_step[step] = by_step[next_step] | by_step[step]

    consensus = {line["step"]: line for line in evaluations}
    if evaluations and summary and not summary.get("interrupted"):
        consensus[_FINAL_STEP] = consensus.pop(evaluations[-1]["step"])
    initial_ranks = set(range(environment.get("workers", len(workers))))
    matched = [step for step in consensus if step in by_step]
    means = {
        step: _weighted_mean(list(by_step[step].values())) for step in matched if initial_ranks <= by_step[step].keys()
    }
    averaged = []
    for step, mean in means.items():
        records = [consensus[step], *by_step[step].values()]
        times: MetricsLine = {
            key: max(record[key] for record in records) for key in ("time", "simulated_seconds") if key in records[0]
        }
        metrics = {f"test_{name}": value for name, value in mean.items()}
        averaged.append({"step": records[0]["step"]} | times | metrics)
    return LocalEvaluations(averaged, means.get(_FINAL_STEP), len(matched) - len(means))


def _is_final_evaluation(
    line: MetricsLine, config: MetricsLine, environment: MetricsLine, summary: MetricsLine
) -> bool:
    if "eval_step" in line:
        return bool(line.get("eval_final"))
    position = line["step" if config.get("train.stop") == "each" else "job_step"]
    return bool(summary) and (summary.get("stopped_early") or position >= environment.get("steps", summary["steps"]))


def _evaluation_step(line: MetricsLine, config: MetricsLine) -> int:
    """Return the record's `eval_step`, or infer it for run directories older than format version 9."""
    eval_every = config.get("run.eval_every") or 1
    return int(line.get("eval_step", line["job_step"] // eval_every * eval_every))


def _weighted_mean(lines: Sequence[MetricsLine]) -> MetricsLine:
    """Average metrics, weighted by each worker's sample count. A metric is None if any worker's is not finite."""
    counts = [line.get("eval_count", 1) for line in lines]
    mean = {}
    for key in lines[0]:
        if key.startswith("test_"):
            values: list[Any] = [line.get(key) for line in lines]
            mean[LOCAL_PREFIX + key.removeprefix("test_")] = (
                None if None in values else float(np.average(values, weights=counts))
            )
    return mean
