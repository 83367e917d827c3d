"""Decides from the step times whether load balancing is worthwhile.

Load balancing starts once the time lost waiting for stragglers equals its start-up cost. It continues only while steps
are faster than with an even split, which is measured again from time to time.

Each rank decides independently from the same reports, and all must agree. These functions are therefore pure, and use
only arithmetic that IEEE 754 defines exactly.
"""

import math
from collections.abc import Mapping
from statistics import fmean
from typing import NamedTuple

from gosgd.extras.run.synchronous.step.reports import StepReport

_AVERAGING_STEPS = 32
_INITIAL_VARIANCE = 0.01
_STANDARD_ERRORS = 4.5
_MIN_GAIN = 0.05
"""Each step subtracts this fraction of its duration from the lost time, so smaller gains never start load balancing."""
_MIN_OBSERVED_STEPS = 3
"""Minimum steps for observing the ranks' speeds and the script's use of gradients before load balancing starts."""
_CHECK_COST_IN_STEPS = 1.5
"""The compute time of one sample-independence check, as a multiple of a step's compute time."""
_COMPARED_STEPS = 8
_EVEN_TRIAL_STEPS, _EVEN_TRIAL_BUDGET = 3, 0.01
"""The number of steps in each trial of an even split, and the fraction of training time that trials may waste."""


class Pace(NamedTuple):
    """Moving average of a rank's compute time, relative to the mean over all ranks.

    Attributes:
        variance: of one step's time. Estimated from successive differences, so a lasting speed change barely raises it.
    """

    mean: float = 1.0
    variance: float = _INITIAL_VARIANCE
    last: float = 1.0
    steps: int = 0

    def after(self, time: float) -> Pace:
        """Return the average updated with one more step's relative compute time."""
        if not self.steps:
            return Pace(time, self.variance, time, 1)
        steps, jump = min(self.steps + 1, _AVERAGING_STEPS), time - self.last
        variance = self.variance + (jump * jump / 2 - self.variance) / steps
        return Pace(self.mean + (time - self.mean) / steps, variance, time, steps)

    @property
    def differs(self) -> bool:
        """Whether this rank's time differs significantly from the mean over all ranks."""
        return self.steps > 0 and abs(self.mean - 1) > _STANDARD_ERRORS * math.sqrt(self.variance / self.steps)


class Lag(NamedTuple):
    """The state from which all ranks decide whether to balance the load in the next step.

    Attributes:
        lost_s: the time that a split by speed would have saved so far, less `_MIN_GAIN` of each step.
        steps: number of evenly split steps since `lost_s` reached half of the start-up cost.
        is_certain: whether `lost_s` has reached the full start-up cost, so that load balancing may start.
        equal_s, moved_s: durations of the latest evenly split steps and of the latest load-balanced steps.
        since_equal_s: time elapsed since the last evenly split step.
        equal_steps_due: remaining steps in the current trial of an even split.
        failures: consecutive attempts in which load balancing was no faster. Each doubles the threshold for `lost_s`.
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
        step_s = step_seconds(reports)
        if self.equal_steps_due:
            lag = self._replace(equal_s=(*self.equal_s, step_s), equal_steps_due=self.equal_steps_due - 1)
            return lag if lag.equal_steps_due else lag._after_even_trial()
        mean_s = fmean(one.computation_s for one in reports.values())
        paces = {rank: self.paces.get(rank, Pace()).after(one.computation_s / mean_s) for rank, one in reports.items()}
        cost_s = _start_up_cost(reports) * 2**self.failures
        lost_s = min(self.lost_s + self._possible_gain(reports) - _MIN_GAIN * step_s, cost_s)
        if lost_s < cost_s / 2:
            return Lag(paces, max(0.0, lost_s), failures=self.failures)
        steps, equal_s = self.steps + 1, (*self.equal_s, step_s)[-_COMPARED_STEPS:]
        is_certain = self.is_certain or (lost_s == cost_s and steps >= _MIN_OBSERVED_STEPS)
        return Lag(paces, lost_s, steps, is_certain, equal_s, failures=self.failures)

    def _possible_gain(self, reports: Mapping[int, StepReport]) -> float:
        """Return the seconds that a split by speed would have saved in this step. Data loading is not balanced."""
        if self.paces.keys() != reports.keys() or not any(pace.differs for pace in self.paces.values()):
            return 0.0
        speed = fmean(1 / pace.mean for pace in self.paces.values())
        divided = (one.data_s + one.computation_s / (speed * self.paces[rank].mean) for rank, one in reports.items())
        return max(one.seconds for one in reports.values()) - max(divided)

    def after_moved_step(self, reports: Mapping[int, StepReport]) -> Lag:
        step_s = step_seconds(reports)
        moved_s, since_equal_s = (*self.moved_s, step_s)[-_COMPARED_STEPS:], self.since_equal_s + step_s
        if len(moved_s) == _COMPARED_STEPS:
            gain_s = fmean(self.equal_s) - fmean(moved_s)
            # With no gain from load balancing, this condition holds immediately.
            if _EVEN_TRIAL_BUDGET * since_equal_s >= _EVEN_TRIAL_STEPS * gain_s:
                return self._replace(equal_s=(), moved_s=moved_s, since_equal_s=0.0, equal_steps_due=_EVEN_TRIAL_STEPS)
        return self._replace(moved_s=moved_s, since_equal_s=since_equal_s)

    def _after_even_trial(self) -> Lag:
        if fmean(self.moved_s) < fmean(self.equal_s):
            return self._replace(moved_s=(), failures=0)
        return Lag(failures=self.failures + 1)


def step_seconds(reports: Mapping[int, StepReport]) -> float:
    """Return the step time, averaged over the ranks because they start and end at slightly different moments."""
    return fmean(one.whole_s for one in reports.values())


def _start_up_cost(reports: Mapping[int, StepReport]) -> float:
    return max(one.setup_s + _CHECK_COST_IN_STEPS * one.computation_s for one in reports.values())
