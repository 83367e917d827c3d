"""Finds the stragglers and the bottleneck of a job in its workers' time breakdowns. It does not import torch."""

import statistics
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

ACTIVITIES = ("compute", "data", "exchange", "evaluation", "checkpoint", "other")
_STRAGGLER_RATIO = 1.5 - 1e-9  # simulated step times with exactly this ratio have rounding errors
_LOST_FRACTION = 0.2
_MIN_LOST_S = 0.5
"""In real time, the first steps alone can lose this much."""
_MAX_NAMED_RANKS = 8
_ADVICE = {
    "link": "communication over the link; `gosgd compare` finds the method that suits it",
    "host": "exchanges within this host; check that each worker has its own CPU, or exchange less often",
    "data": "data loading; try more loader_workers with a CPU for each, or a faster disk",
    "evaluation": "evaluations; try a larger run.eval_every, or evaluate fewer samples",
    "checkpoint": "checkpoints; try a larger run.checkpoint_every, or a run.dir on a faster disk",
}


class WorkerTotals(NamedTuple):
    """One worker's totals, named as in its metrics, and the `Recorder.recent_waits` of a synchronous one."""

    time_breakdown: dict[str, float]
    timed_steps: int
    sent_bytes_to: dict[str, int]
    recent_waits: Sequence[tuple[int, float]] = ()

    @property
    def step_s(self) -> float:
        return (self.time_breakdown["compute"] + self.time_breakdown["data"]) / self.timed_steps


def find_stragglers(step_seconds: Mapping[int, float]) -> list[int]:
    """Return the ranks whose compute and data time per step is at least 1.5 times the lower median."""
    median = statistics.median_low(step_seconds.values() or [0.0])
    return sorted(rank for rank, seconds in step_seconds.items() if seconds >= _STRAGGLER_RATIO * median > 0)


def find_bottleneck(
    workers: Mapping[int, WorkerTotals], synchronous: bool, equal_steps: bool, simulated: bool, has_link: bool = True
) -> dict[str, Any] | None:
    """Return the largest cause of lost time, if the workers together have lost over a fifth of theirs.

    Args:
        equal_steps: whether asynchronous workers each take all their steps, so that the job waits for the slowest.
        has_link: whether the workers are on several hosts, or simulate that.
    """
    times = [worker.time_breakdown for worker in workers.values()]
    stragglers = find_stragglers({rank: worker.step_s for rank, worker in workers.items()})
    durations = [sum(seconds.values()) for seconds in times]
    lost = {cause: sum(seconds[cause] for seconds in times) for cause in ("data", "evaluation", "checkpoint")}
    lost |= {"link": sum(seconds["exchange"] for seconds in times), "straggler": 0.0}
    if synchronous and len(workers) > 1:
        _attribute_waiting(workers, stragglers, lost)
    elif equal_steps and stragglers:
        lost["straggler"] = sum(max(durations) - duration for duration in durations)
        durations = [max(durations)] * len(durations)
    if sum(lost.values()) <= max(_LOST_FRACTION * sum(durations), 0 if simulated else _MIN_LOST_S * len(workers)):
        return None
    cause = max(lost, key=lost.__getitem__)
    if cause == "link" and not has_link:
        cause = "host"
    advice = _ADVICE.get(cause) or _straggler_advice(stragglers, synchronous)
    fraction = sum(lost.values()) / sum(durations)
    message = f"the job lost {fraction:.0%} of its {'simulated ' * simulated}time, mainly to {advice}"
    return {"cause": cause, "lost_fraction": fraction, "message": message}


def _attribute_waiting(workers: Mapping[int, WorkerTotals], stragglers: list[int], lost: dict[str, float]) -> None:
    """Move the exchange time in which synchronous workers waited for a peer from the link to what delayed that peer."""
    per_step = {
        rank: {name: seconds / worker.timed_steps for name, seconds in worker.time_breakdown.items()}
        for rank, worker in workers.items()
    }
    slowest = min(workers, key=lambda rank: per_step[rank]["exchange"])
    for rank, worker in workers.items():
        waited_s = worker.timed_steps * (per_step[rank]["exchange"] - per_step[slowest]["exchange"])
        delays = {name: delay for name in ACTIVITIES if (delay := per_step[slowest][name] - per_step[rank][name]) > 0}
        for name, delay in delays.items():
            is_straggling = name not in lost or (name == "data" and slowest in stragglers)
            seconds = waited_s * delay / sum(delays.values())
            lost["straggler" if is_straggling else name] += seconds
            lost["link"] -= seconds
    # Workers may also take turns at being late. Then the link's part of a step is the shortest wait of any worker.
    waits = [dict(worker.recent_waits) for worker in workers.values() if worker.recent_waits]
    first_step = max(map(min, waits), default=0)
    if own_waits := {step: seconds for step, seconds in workers[slowest].recent_waits if step >= first_step}:
        link_share = sum(min(one.get(step, 0.0) for one in waits) for step in own_waits) / sum(own_waits.values())
        lost["straggler"] += lost["link"] * (1 - link_share)
        lost["link"] *= link_share


def _straggler_advice(stragglers: list[int], synchronous: bool) -> str:
    ranks = ", ".join(map(str, stragglers[:_MAX_NAMED_RANKS])) + ", ..." * (len(stragglers) > _MAX_NAMED_RANKS)
    who = f"a straggler (worker {ranks})" if len(stragglers) == 1 else f"stragglers (workers {ranks})"
    fix = "an asynchronous method such as gosgd or async_diloco" if synchronous else "train.stop=total"
    return f"waiting for {who if stragglers else 'the straggler of each step'}; try {fix}"
