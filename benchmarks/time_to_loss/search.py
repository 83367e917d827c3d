"""Finds the best settings of each engine and the length of its schedule, and measures its time to the target.

Every choice is a function of the outcomes of trials. A restarted benchmark repeats the choices with the saved outcomes,
and so arrives at the first trial that is missing.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from benchmarks.time_to_loss.saved_runs import SavedRuns, relative_step_time
from benchmarks.time_to_loss.trial import SCENARIOS, Outcome, Point, Task, Trial

OUTER_LRS = (0.2, 0.4, 0.7, 1.0, 1.4, 2.0)
OUTER_MOMENTA = (0.25, 0.5, 0.75, 0.9)
_FIRST_OUTER = {"outer_lr": 1.0, "outer_momentum": 0.5}
_MARGIN = 1.06
"""Factor on the estimated length of a schedule, so that most runs reach the target at the first attempt."""
_LATE_ENOUGH = 0.8
"""A run that reaches the target before this fraction of its schedule is repeated with a shorter one."""
_LONGER_DDP = 1.15
_LEAST_SLOPE = 0.05


@dataclass(frozen=True)
class Plan:
    """What is searched.

    Attributes:
        steps: of the DDP run whose final loss is the target.
        lrs: learning rates in increasing order. A search begins in the middle.
        periods: steps between two averages of PeriodicModelAverager and DiLoCo.
        rates, link_rates: values of rho on one host and on two. The learning rate is tuned with the first.
        wire_dtype: of gosgd on two hosts.
        gosgd_options: further options of `gosgd.attach`.
        longest: limit for the length of a schedule, in multiples of `steps`.
        attempts: limit for the number of lengths that are tried for one result.
    """

    task: Task
    steps: int
    step_ms: float
    lrs: Sequence[float]
    periods: Sequence[int]
    rates: Sequence[float | str]
    link_rates: Sequence[float | str]
    wire_dtype: str
    gosgd_options: dict[str, Any]
    longest: float
    attempts: int

    def rates_in(self, scenario: str) -> Sequence[float | str]:
        """Return the values of rho for a scenario."""
        return self.link_rates if SCENARIOS[scenario].hosts > 1 else self.rates

    def options_in(self, scenario: str, rho: float | str) -> dict[str, Any]:
        """Return the options of `gosgd.attach` for a scenario."""
        wire = {"wire_dtype": self.wire_dtype} if SCENARIOS[scenario].hosts > 1 else {}
        return {"rho": rho} | wire | self.gosgd_options


class Result(NamedTuple):
    """A run, and the loss that it should reach."""

    trial: Trial
    outcome: Outcome
    target: float

    @property
    def reached(self) -> Point | None:
        """The point at which the run has the target loss."""
        return self.outcome.reaches(self.target)

    @property
    def seconds(self) -> float:
        """The time to the target. If the run has not reached it, this is its duration, which is a lower bound."""
        return (self.reached or self.outcome.curve[-1]).seconds

    @property
    def steps(self) -> float:
        """The steps to the target, or infinity."""
        return math.inf if self.reached is None else self.reached.progress * self.trial.steps


class Search:
    """The searches of a plan. Their methods raise `NotMeasuredError` if a missing trial must not run."""

    def __init__(self, plan: Plan, runs: SavedRuns) -> None:
        self.plan = plan
        self._runs = runs

    # ---- the target

    def target(self, seed: int) -> float:
        """Return the final loss of DDP at its best learning rate."""
        return self._runs.outcome(self._ddp().but(seed=seed)).loss

    def _ddp(self) -> Trial:
        plan = self.plan
        return self._best_lr(Trial(plan.task, "ddp", {}, plan.lrs[len(plan.lrs) // 2], plan.steps))

    def _needed_steps(self, trial: Trial) -> float:
        """Estimate from the final loss of a trial the length of the schedule that would end at the target."""
        ddp = self._ddp()
        longer = ddp.but(steps=2 * ddp.steps)
        # The final loss is roughly linear in the logarithm of the length, with the slope that it has for DDP.
        slope = max(_LEAST_SLOPE, (self.target(0) - self._runs.outcome(longer).loss) / math.log(2))
        gap = self._runs.outcome(trial).loss - self.target(trial.seed)
        return trial.steps * math.exp(min(gap / slope, 10.0))

    # ---- tuning, with seed 0 and the steps of DDP

    def _descend(self, values: Sequence[float], first: float, vary: Callable[[float], Trial]) -> Trial:
        """Move from the first value to better neighbours, and return the trial whose neighbours are both worse."""

        def loss(index: int) -> float:
            return self._runs.outcome(vary(values[index])).loss

        best = values.index(first)
        for direction in (1, -1):
            while 0 <= best + direction < len(values) and loss(best + direction) < loss(best):
                best += direction
        return vary(values[best])

    def _best_lr(self, trial: Trial) -> Trial:
        return self._descend(self.plan.lrs, trial.lr, lambda lr: trial.but(lr=lr))

    def _best_option(self, trial: Trial, name: str, values: Sequence[float]) -> Trial:
        return self._descend(values, trial.options[name], lambda one: trial.but(options=trial.options | {name: one}))

    def tuned(self, engine: str, period: int) -> Trial:
        """Return the best unpadded trial of PeriodicModelAverager or DiLoCo with a period."""
        averager = self._best_lr(self._ddp().but(engine="averager", options={"period": period}))
        if engine == "averager":
            return averager
        trial = averager.but(engine=engine, options=averager.options | _FIRST_OUTER)
        trial = self._best_option(trial, "outer_momentum", OUTER_MOMENTA)
        trial = self._best_option(trial, "outer_lr", OUTER_LRS)
        return self._best_lr(trial)

    def _best_period(self, engine: str, scenario: str) -> Trial:
        """Return the tuned trial with the least estimated time in a scenario."""

        def duration(trial: Trial) -> float:
            return self._needed_steps(trial) * relative_step_time(trial.but(scenario=scenario))

        return min((self.tuned(engine, period) for period in self.plan.periods), key=duration)

    # ---- the length of the schedule

    def _result(self, trial: Trial) -> Result:
        return Result(trial, self._runs.outcome(trial), self.target(trial.seed))

    def _next_length(self, trial: Trial) -> int:
        """Return a length that should suffice for the target, judged by the outcome of a trial."""
        steps = min(_MARGIN * self._needed_steps(trial), self.plan.longest * self.plan.steps)
        # Whole periods, because the last average of an engine should not be missing from its final model.
        period: int = trial.options.get("period", 1)
        return period * math.ceil(max(steps, self.plan.steps / 2) / period)

    def _fit_length(self, trial: Trial) -> Result:
        """Try lengths until a run reaches the target near its end. Return the best run, or else the longest."""
        results: list[Result] = []
        for _ in range(self.plan.attempts):
            result = self._result(trial)
            results.append(result)
            has_missed = any(one.reached is None for one in results)
            if result.reached is not None and (result.reached.progress >= _LATE_ENOUGH or has_missed):
                break
            trial = trial.but(steps=self._next_length(trial))
        return min(results, key=lambda one: (one.steps, -one.trial.steps))

    # ---- measurements

    def prepared(self, engine: str, scenario: str, seed: int) -> Trial:
        """Return the best unpadded trial of a synchronous engine. Its loss at each step is that of a padded run."""
        if engine == "ddp":
            # DDP, too, may reach the target sooner before the end of a longer schedule.
            trial = self._ddp().but(seed=seed)
            longer = trial.but(steps=round(_LONGER_DDP * trial.steps))
            return min(trial, longer, key=lambda one: self._result(one).steps)
        if seed:
            return self._fit_length(self.prepared(engine, scenario, 0).but(seed=seed)).trial
        trial = self._best_period(engine, scenario)
        return self._fit_length(trial.but(steps=self._next_length(trial))).trial

    def synchronous(self, engine: str, scenario: str, seed: int) -> Result:
        """Measure DDP, PeriodicModelAverager or DiLoCo."""
        trial = self.prepared(engine, scenario, seed)
        return self._result(trial.but(scenario=scenario, step_ms=self.plan.step_ms))

    def gossip(self, rho: float | str, scenario: str, seed: int) -> Result:
        """Measure gosgd. Its loss depends on the timing, so all of its runs are padded."""
        plan = self.plan
        first_rate = plan.rates_in(scenario)[0]
        options = plan.options_in(scenario, rho)
        # Each search for the length begins where the most similar one has ended.
        if seed:
            similar = self.gossip(rho, scenario, 0).trial
        elif rho != first_rate:
            similar = self.gossip(first_rate, scenario, 0).trial
        elif SCENARIOS[scenario].kills:
            similar = self.gossip(rho, "equal", 0).trial
        else:
            padded = self._ddp().but(engine="gosgd", options=options, scenario=scenario, step_ms=plan.step_ms)
            similar = self._best_lr(padded)
        trial = similar.but(options=options, scenario=scenario, seed=seed)
        return self._fit_length(trial.but(steps=self._next_length(similar)))

    def best_fixed_rate(self, scenario: str) -> float | str | None:
        """Return the fixed value of rho that is fastest with seed 0, or None if the plan has none."""

        def order(rho: float | str) -> tuple[float, float]:
            result = self.gossip(rho, scenario, 0)
            return (math.inf if result.reached is None else result.seconds, result.outcome.loss)

        return min((rho for rho in self.plan.rates_in(scenario) if rho != "auto"), key=order, default=None)
