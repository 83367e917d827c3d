"""Decides from the times of the steps whether moving work pays.

Work moves once waiting for slow computation has cost as much as moving will. It goes on moving only while the steps are
shorter than steps with equal parts, which are measured again from time to time.

Every member decides alone from the same reports. So these are pure functions, with only the arithmetic that IEEE 754
defines to the last bit.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from statistics import fmean
from typing import NamedTuple

from gosgd.extras.run.synchronous.step.reports import StepReport

_REMEMBERED_STEPS = 32
_ASSUMED_VARIANCE = 0.01
_STANDARD_ERRORS = 4.5
_LEAST_GAIN = 0.05
"""The lost time decays by this fraction of each step, so a smaller gain never moves a row."""
_WATCHED_STEPS = 3
"""Before the first move, the speeds and the script's use of its gradients are watched in so many steps."""
_EXPERIMENT_STEPS = 1.5
"""The computation of an experiment, in steps."""
_JUDGED_STEPS = 8
_EQUAL_STEPS, _EQUAL_COST = 3, 0.01
"""The steps of a new measurement with equal parts, and the fraction of the time that such measurements may lose."""


class Pace(NamedTuple):
    """The time of a rank's computation over the mean of all ranks, as a moving average.

    Attributes:
        variance: of a single step. It comes from successive steps, so a change of the speed hardly counts as noise.
    """

    mean: float = 1.0
    variance: float = _ASSUMED_VARIANCE
    last: float = 1.0
    steps: int = 0

    def after(self, time: float) -> Pace:
        """Return the pace after a further step."""
        if not self.steps:
            return Pace(time, self.variance, time, 1)
        steps, jump = min(self.steps + 1, _REMEMBERED_STEPS), time - self.last
        variance = self.variance + (jump * jump / 2 - self.variance) / steps
        return Pace(self.mean + (time - self.mean) / steps, variance, time, steps)

    @property
    def differs(self) -> bool:
        """Whether noise does not explain its distance from the mean of all ranks."""
        return self.steps > 0 and abs(self.mean - 1) > _STANDARD_ERRORS * math.sqrt(self.variance / self.steps)


class Lag(NamedTuple):
    """The state from which all members decide whether work moves in the next step.

    Attributes:
        lost_s: the time that parts by the paces would have saved, after its decay.
        steps: with equal parts, since `lost_s` has reached half of the cost of moving.
        is_certain: whether it has reached the whole cost, so that work may move.
        equal_s, moved_s: the times of the last steps with equal parts and with moved work.
        since_equal_s: the time of all steps since the last one with equal parts.
        equal_steps_due: further steps that have equal parts in order to be measured.
        failures: how often in a row moving has not paid. Each doubles the loss that the next attempt needs.
    """

    paces: Mapping[int, Pace] = {}
    lost_s: float = 0.0
    steps: int = 0
    is_certain: bool = False
    equal_s: tuple[float, ...] = ()
    moved_s: tuple[float, ...] = ()
    since_equal_s: float = 0.0
    equal_steps_due: int = 0
    failures: int = 0

    def after_equal_step(self, reports: Mapping[int, StepReport]) -> Lag:
        """Return the state after a step in which each rank has computed its own batches."""
        step_s = step_seconds(reports)
        if self.equal_steps_due:
            lag = self._replace(equal_s=(*self.equal_s, step_s), equal_steps_due=self.equal_steps_due - 1)
            return lag if lag.equal_steps_due else lag._unless_slower()
        mean_s = fmean(one.computation_s for one in reports.values())
        paces = {rank: self.paces.get(rank, Pace()).after(one.computation_s / mean_s) for rank, one in reports.items()}
        cost_s = _cost_of_moving(reports) * 2**self.failures
        lost_s = min(self.lost_s + self._possible_gain(reports) - _LEAST_GAIN * step_s, cost_s)
        if lost_s < cost_s / 2:
            return Lag(paces, max(0.0, lost_s), failures=self.failures)
        steps, equal_s = self.steps + 1, (*self.equal_s, step_s)[-_JUDGED_STEPS:]
        is_certain = self.is_certain or (lost_s == cost_s and steps >= _WATCHED_STEPS)
        return Lag(paces, lost_s, steps, is_certain, equal_s, failures=self.failures)

    def _possible_gain(self, reports: Mapping[int, StepReport]) -> float:
        """Return the seconds that parts by the earlier paces would have saved in a step. Loading does not move."""
        if self.paces.keys() != reports.keys() or not any(pace.differs for pace in self.paces.values()):
            return 0.0
        speed = fmean(1 / pace.mean for pace in self.paces.values())
        divided = (one.data_s + one.computation_s / (speed * self.paces[rank].mean) for rank, one in reports.items())
        return max(one.seconds for one in reports.values()) - max(divided)

    def after_moved_step(self, reports: Mapping[int, StepReport]) -> Lag:
        """Return the state after a step in which work has moved."""
        step_s = step_seconds(reports)
        moved_s, since_equal_s = (*self.moved_s, step_s)[-_JUDGED_STEPS:], self.since_equal_s + step_s
        if len(moved_s) == _JUDGED_STEPS:
            gain_s = fmean(self.equal_s) - fmean(moved_s)
            if _EQUAL_COST * since_equal_s >= _EQUAL_STEPS * gain_s:  # at once if there seems to be no gain
                return self._replace(equal_s=(), moved_s=moved_s, since_equal_s=0.0, equal_steps_due=_EQUAL_STEPS)
        return self._replace(moved_s=moved_s, since_equal_s=since_equal_s)

    def _unless_slower(self) -> Lag:
        if fmean(self.moved_s) < fmean(self.equal_s):
            return self._replace(moved_s=(), failures=0)
        return Lag(failures=self.failures + 1)


def step_seconds(reports: Mapping[int, StepReport]) -> float:
    """Return the time of a step. Ranks begin and end it at slightly different moments."""
    return fmean(one.whole_s for one in reports.values())


def _cost_of_moving(reports: Mapping[int, StepReport]) -> float:
    return max(one.setup_s + _EXPERIMENT_STEPS * one.computation_s for one in reports.values())
