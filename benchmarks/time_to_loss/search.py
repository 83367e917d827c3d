"""Finds the best setting of an engine, and the time in which it reaches DDP's loss."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any, NamedTuple

from benchmarks.time_to_loss.comparisons import USUAL_BATCHES, Comparison
from benchmarks.time_to_loss.trial import Outcome, Task, Trial

Row = dict[str, Any]
"""The results of an engine in a comparison, as they are stored."""

_TOLERANCE = 0.05
"""Nats by which a run may miss the target or pass it, so that no further run is made."""
_SECOND_LENGTH = 1.5
"""Of the run of DDP that shows how the loss falls with the length of the schedule."""
_LEAST_SLOPE = 0.05


class Time(NamedTuple):
    """The time to the target.

    Attributes:
        reached: whether it is known. Otherwise `seconds` is the duration of the longest run, which has missed it.
        runs: steps, seconds and final loss of the runs from which it follows.
    """

    seconds: float
    reached: bool
    runs: list[tuple[int, float, float]]


def _slope(one: Outcome, other: Outcome) -> float:
    """Return the nats that are gained if a run is e times as long."""
    return max(_LEAST_SLOPE, (one.loss - other.loss) / math.log(other.seconds / one.seconds))


@dataclass(frozen=True)
class Search:
    """Asks for the runs that a result needs, one after the other.

    Attributes:
        outcome: runs a trial, or returns its saved outcome.
        steps: of DDP.
        longest: duration of the longest run, in multiples of that of DDP with equal workers.
        attempts: most lengths of the schedule for one result.
        gosgd_options: further options of gossip.
    """

    outcome: Callable[[Trial], Outcome]
    comparisons: Sequence[Comparison]
    task: Task
    steps: int
    longest: float
    attempts: int
    gosgd_options: dict[str, Any]

    def candidates(self, comparison: Comparison, engine: str) -> list[Trial]:
        """Return the first run of each setting."""
        task = self.task.larger() if comparison.large else self.task
        task = dataclasses.replace(task, sequences=task.sequences * comparison.batches // USUAL_BATCHES)
        trial = Trial(task, comparison.scenario, comparison.optimizer, engine, 0.0, {}, self.steps, comparison.workers)
        further = self.gosgd_options if engine == "gosgd" else {}
        trials = [
            trial.but(lr=one.lr, options=one.options | further, steps=round(one.length * self.steps))
            for one in comparison.engines[engine]
        ]
        return trials or [trial.but(lr=self.target(comparison).lr)]

    def target(self, comparison: Comparison) -> Trial:
        """Return the best run of DDP with the optimizer, the model and the batch of a comparison."""
        own = next(one for one in self.comparisons if one.table == "target" and one.training == comparison.training)
        return self.best(own, "ddp")

    def best(self, comparison: Comparison, engine: str) -> Trial:
        """Return the setting with the lowest loss, where a longer run has to be better by what DDP would gain."""
        slope = self._ddp_slope(comparison) if comparison.table == "times" else 0.0

        def score(trial: Trial) -> float:
            outcome = self.outcome(trial)
            return outcome.loss + slope * math.log(outcome.seconds)

        return min(self.candidates(comparison, engine), key=score)

    def _ddp_slope(self, comparison: Comparison) -> float:
        ddp = self.target(comparison)
        return _slope(self.outcome(ddp), self.outcome(ddp.but(steps=round(_SECOND_LENGTH * ddp.steps))))

    def time(self, trial: Trial, lengths: Sequence[int], target: float, slope: float) -> Time:
        """Change the length of the schedule until a run ends close to the target, or two runs enclose it.

        Between and near these runs the loss is taken to be linear in the logarithm of the time.

        Args:
            lengths: steps of the first runs.
        """
        runs = {steps: self.outcome(trial.but(steps=steps)) for steps in lengths}
        unit = max(1, self.steps // 20)
        while True:
            runs[trial.steps] = self.outcome(trial)
            nearest, *others = sorted(runs, key=lambda steps: abs(runs[steps].loss - target))
            gaps = [outcome.loss - target for outcome in runs.values()]
            listed = [(steps, outcome.seconds, outcome.loss) for steps, outcome in runs.items()]
            if others:
                slope = _slope(runs[nearest], runs[others[0]])
            factor = math.exp(min((runs[nearest].loss - target) / slope, 10.0))
            if min(map(abs, gaps)) <= _TOLERANCE or min(gaps) < 0 < max(gaps):
                return Time(factor * runs[nearest].seconds, True, listed)
            most = self.longest * self.steps * trial.step_s / runs[nearest].seconds
            trial = trial.but(steps=unit * max(1, round(min(factor, most) * nearest / unit)))
            if len(runs) >= self.attempts or trial.steps in runs or (factor > 1 and trial.steps < max(runs)):
                if max(gaps) < 0:
                    return Time(min(outcome.seconds for outcome in runs.values()), True, listed)
                return Time(max(outcome.seconds for outcome in runs.values()), False, listed)

    def row(self, comparison: Comparison, engine: str, seeds: Sequence[int]) -> Row:
        """Return the results of the best setting as means over the seeds. It is chosen with seed 0."""
        best = self.best(comparison, engine)
        ddp = self.target(comparison)
        targets = {seed: self.outcome(ddp.but(seed=seed)).loss for seed in comparison.seeds or seeds}
        row: Row = comparison.model_dump(exclude={"engines", "real", "seeds"}) | {"engine": engine}
        row |= {"lr": best.lr, "options": best.options, "target": fmean(targets.values())}
        row["tried"] = [
            {"lr": one.lr, "options": one.options, "steps": one.steps} | dataclasses.asdict(self.outcome(one))
            for one in self.candidates(comparison, engine)
        ]
        if comparison.table != "times":
            losses = {seed: self.outcome(best.but(seed=seed)).loss for seed in targets}
            return row | {"loss": fmean(losses.values()), "gaps": [losses[seed] - targets[seed] for seed in targets]}
        slope = self._ddp_slope(comparison)
        lengths = [one.steps for one in self.candidates(comparison, engine) if one.but(steps=best.steps) == best]
        times = [self.time(best.but(seed=seed), lengths, target, slope) for seed, target in targets.items()]
        row |= {"seconds": fmean(one.seconds for one in times), "reached": all(one.reached for one in times)}
        return row | {"runs": [one.runs for one in times]}

    def confirmation(self, comparison: Comparison, engine: str) -> Trial:
        """Return the run in real time: the first setting with DDP's steps."""
        return self.candidates(comparison, engine)[0].but(steps=self.steps, real=True)
