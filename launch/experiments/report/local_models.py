"""Averages evaluation metrics across workers, each of which evaluates its own copy of the model."""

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
    """Evaluation metrics averaged over the workers' local models."""

    lines: Sequence[MetricsLine] = ()  # one record per evaluation, with its step, completion time and mean metrics
    final: MetricsLine | None = None  # metrics after the last training step; None unless every worker reported them
    num_incomplete: int = 0  # evaluations that were skipped because a worker's result is missing


def average_local_models(
    evaluations: Sequence[MetricsLine],
    workers: dict[int, list[MetricsLine]],
    config: MetricsLine,
    environment: MetricsLine,
    summary: MetricsLine,
    events: Sequence[MetricsLine],
) -> LocalEvaluations:
    """Average the metrics that the workers logged for their own model copies, separately for each evaluation step."""
    by_step: dict[float, dict[int, MetricsLine]] = defaultdict(dict)
    for rank, lines in workers.items():
        eval_lines = [line for line in lines if "test_loss" in line or "eval_step" in line]
        for line in eval_lines:
            is_final = line is eval_lines[-1] and _is_final_evaluation(line, config, environment, summary)
            by_step[_FINAL_STEP if is_final else _evaluation_step(line, config)][rank] = line
    if not events and not environment.get("job"):
        # A slow worker can miss scheduled evaluations. Substitute its next result for each evaluation that it missed.
        for next_step, step in itertools.pairwise(sorted(by_step, reverse=True)):
            by_step[step] = by_step[next_step] | by_step[step]

    consensus_evals = {line["step"]: line for line in evaluations}
    if evaluations and summary and not summary.get("interrupted"):
        consensus_evals[_FINAL_STEP] = consensus_evals.pop(evaluations[-1]["step"])
    initial_ranks = set(range(environment.get("workers", len(workers))))
    common_steps = [step for step in consensus_evals if step in by_step]
    means = {
        step: _weighted_mean(list(by_step[step].values()))
        for step in common_steps
        if initial_ranks <= by_step[step].keys()
    }
    averaged_lines = []
    for step, mean_metrics in means.items():
        records = [consensus_evals[step], *by_step[step].values()]
        times: MetricsLine = {
            key: max(record.get(f"eval_{key}", record[key]) for record in records)
            for key in ("time", "simulated_seconds")
            if key in records[0]
        }
        metrics = {f"test_{name}": value for name, value in mean_metrics.items()}
        progress = {key: records[0][key] for key in ("step", "sent_bytes_per_worker") if key in records[0]}
        averaged_lines.append(progress | times | metrics)
    return LocalEvaluations(averaged_lines, means.get(_FINAL_STEP), len(common_steps) - len(means))


def _is_final_evaluation(
    line: MetricsLine, config: MetricsLine, environment: MetricsLine, summary: MetricsLine
) -> bool:
    if "eval_step" in line:
        return bool(line.get("eval_final"))
    step = line["step" if config.get("train.stop") == "each" else "job_step"]
    return bool(summary) and (summary.get("stopped_early") or step >= environment.get("steps", summary["steps"]))


def _evaluation_step(line: MetricsLine, config: MetricsLine) -> int:
    """Return the step at which this evaluation was scheduled. Older logs lack it, so infer it from `eval_every`."""
    eval_every = config.get("run.eval_every") or 1
    return int(line.get("eval_step", line["job_step"] // eval_every * eval_every))


def _weighted_mean(lines: Sequence[MetricsLine]) -> MetricsLine:
    """Average metrics over workers, weighted by sample count. A non-finite value (logged as None) gives None."""
    sample_counts = [line.get("eval_count", 1) for line in lines]
    mean_metrics = {}
    for key in lines[0]:
        if key.startswith("test_"):
            values: list[Any] = [line.get(key) for line in lines]
            mean_metrics[LOCAL_PREFIX + key.removeprefix("test_")] = (
                None if None in values else float(np.average(values, weights=sample_counts))
            )
    return mean_metrics
