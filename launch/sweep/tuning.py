"""Selects the best candidate of each tuned variant from its trials on validation data."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any, NamedTuple

from gosgd.launch.report.curves import cost_to_target
from gosgd.launch.report.run_reader import FINISHED, RunData, Tuning
from gosgd.launch.sweep.combinations import Candidate, Combination, Search


class TuningResult(NamedTuple):
    """The runs that follow the trials, and a message for each variant that could not be tuned."""

    combinations: list[Combination]
    failures: list[str]


class _Metric(NamedTuple):
    """A metric of the final model, or of the one that `train.monitor` has selected."""

    name: str
    is_maximized: bool
    is_monitored: bool = False

    def cost(self, runs: Sequence[RunData]) -> float:
        """Return the mean over the runs, with the sign that makes smaller values better."""
        metrics = [run.best.get("metrics", {}) if self.is_monitored else run.summary for run in runs]
        found: list[Any] = [one.get(self.name) for one in metrics]
        if None in found:
            return math.inf
        return -fmean(found) if self.is_maximized else fmean(found)

    def __str__(self) -> str:
        return f"the {'best' if self.is_monitored else 'final'} {self.name}"


def trials_of(combinations: Sequence[Combination]) -> list[Combination]:
    """Return the trials of all searches. The seeds of a variant share theirs."""
    searches = dict.fromkeys(one.search for one in combinations if one.search)
    return [trial for search in searches for candidate in search.candidates for trial in candidate.trials]


def select(combinations: Sequence[Combination], results: Sequence[RunData]) -> TuningResult:
    """Give each tuned combination the values of its best candidate.

    Args:
        results: of `trials_of(combinations)`, in that order.

    Raises:
        UserError: no trial has evaluated the metric of the target.
    """
    remaining = iter(results)
    chosen: dict[Search, tuple[int, Tuning]] = {}
    failures = []
    for search in dict.fromkeys(one.search for one in combinations if one.search):
        runs = [[next(remaining) for _ in candidate.trials] for candidate in search.candidates]
        finished = {index: own for index, own in enumerate(runs) if all(run.state == FINISHED for run in own)}
        # A trial that has failed may be the best one, unlike one that has diverged.
        if missing := [run.name for own in runs for run in own if run.state not in (FINISHED, "diverged")]:
            failures.append(f"{search.name} is left out, because its trial {missing[0]} has no result")
        elif not finished:
            failures.append(f"{search.name} is left out, because all its settings diverged; change its tune grid")
        else:
            chosen[search] = _best(search.candidates, finished)
    selected = []
    for one in combinations:
        if one.search is None:
            selected.append(one)
        elif one.search in chosen:
            index, tuning = chosen[one.search]
            selected.append(replace(one, loaded=one.alternatives[index], tuning=tuning))
    return TuningResult(selected, failures)


def _best(candidates: Sequence[Candidate], finished: dict[int, list[RunData]]) -> tuple[int, Tuning]:
    """Return the index of the best candidate. Ties go to the metric, then to the loss, then to the first."""
    first = min(finished)
    example = finished[first][0]
    monitor = candidates[first].trials[0].loaded.config.train.monitor
    loss = _Metric("loss", is_maximized=False)
    if target := example.target:
        target.check(line for runs in finished.values() for run in runs for line in run.all_evaluations)
        metric = _Metric(target.metric, target.is_maximized)
    elif monitor:
        metric = _Metric(monitor.metric, monitor.direction == "max", is_monitored=True)
    else:
        metric = _Metric("accuracy", is_maximized=True) if "accuracy" in example.figures else loss

    def rank(index: int) -> tuple[float, ...]:
        runs = finished[index]
        times = [cost[0] for run in runs if (cost := cost_to_target(run))]
        # Rounding errors of the simulated clock must not break a tie.
        return -len(times), round(sum(times), 9), metric.cost(runs), loss.cost(runs)

    best = min(finished, key=rank)
    criterion = str(metric)
    if any(map(cost_to_target, finished[best])):
        criterion = "the time to the target"
    elif target:
        criterion += ", because no trial reached the target"
    values = candidates[best].values
    edges = [key for key in values if _is_at_edge(values[key], [one.values[key] for one in candidates])]
    return best, Tuning(values, edges, criterion)


def _is_at_edge(value: Any, grid: Sequence[Any]) -> bool:
    """Return whether a number is the smallest or largest of several. A grid cannot be extended below 0."""
    numbers = {one for one in grid if type(one) in (int, float)}
    return len(numbers) > 1 and value != 0 and value in (min(numbers), max(numbers))
