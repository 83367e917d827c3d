"""Interprets the lines of `workers/K/metrics.jsonl`, for reports and `gosgd status`. It does not import torch."""

import math
import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

LOGGED_BY_WORKER = re.compile(
    r"step|job|job_step|averaged_steps|time|(simulated_)?seconds|samples(_per_second)?|learning_rate|exchange"
    r"|regularizers|checkpoints_failed|lines_lost|(new|total)_sent_bytes|test_.*|eval_(step|count|final)"
    r"|eval_simulated_seconds|data_wait_fraction|time_breakdown|timed_steps|sent_bytes_to"
)


class WorkerPace(NamedTuple):
    """A worker's means between two lines, in simulated time if the job has one. Unknown values are None."""

    steps_per_second: float | None = None
    work_s: float | None = None  # computation and data loading per step
    waiting_share: float | None = None
    sent_bytes_per_second: float | None = None


def training_metrics(line: Mapping[str, Any]) -> dict[str, float | None]:
    """Return the metrics of the task or the user's loop, with the loss first. None stands for NaN or infinity."""
    names = sorted((name for name in line if not LOGGED_BY_WORKER.fullmatch(name)), key=lambda name: name != "loss")
    return {name: line[name] for name in names if isinstance(line[name], int | float | None)}


def mean_training_metrics(lines: Iterable[Mapping[str, Any]]) -> dict[str, float]:
    values: dict[str, list[float]] = {}
    for line in lines:
        for name, value in training_metrics(line).items():
            values.setdefault(name, []).append(math.nan if value is None else value)
    return {name: sum(series) / len(series) for name, series in values.items()}


def pace_between(before: Mapping[str, Any] | None, after: Mapping[str, Any]) -> WorkerPace:
    """Return the pace between two lines, or since the start of training if `before` is None."""
    old, new = _counters(before or {}), _counters(after)
    change = new if before is None else {name: new[name] - old[name] for name in new.keys() & old.keys()}
    if before is None and "time_breakdown" not in after:
        return WorkerPace()
    if min(change.values()) < 0 or not change["seconds"]:  # a restart resets the counters
        return WorkerPace()

    def ratio(numerator: str, denominator: str = "seconds") -> float | None:
        return change[numerator] / change[denominator] if numerator in change and change[denominator] else None

    return WorkerPace(ratio("steps"), ratio("work", "steps"), ratio("waiting"), ratio("bytes"))


def _counters(line: Mapping[str, Any]) -> dict[str, float]:
    exchange = line.get("exchange", {})
    counters = {"bytes": line.get("total_sent_bytes", exchange.get("sent_bytes"))}
    if seconds := line.get("time_breakdown"):
        counters |= {"seconds": sum(seconds.values()), "steps": line["timed_steps"]}
        counters |= {"work": seconds["compute"] + seconds["data"], "waiting": seconds["exchange"]}
    else:  # a script, or an earlier release
        counters |= {"seconds": line.get("simulated_seconds", line.get("time")), "steps": line.get("step")}
        if "waited_s" in exchange and "simulated_seconds" not in line:
            counters |= {"work": line["time"] - exchange["waited_s"], "waiting": exchange["waited_s"]}
    return {name: value for name, value in counters.items() if value is not None}
