"""Tunes the rivals, and finds the shortest job of each engine that reaches the loss of torchrun."""

import bisect
import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from benchmarks.headline.trial import KILL_S, Outcome, Trial

TOLERANCE = 0.01
"""Nats by which a job may miss the loss of torchrun."""
RATES = (0.002, 0.004, 0.008)
DILOCO = tuple(
    f"--period=24 --delay=2 --outer-lr={rate} --momentum={momentum} --alpha={alpha}"
    for rate, momentum, alpha in [(1.0, 0.0, 0.5), (0.8, 0.5, 0.5), (0.7, 0.8, 0.5), (0.8, 0.5, 0.0)]
)
"""A fragment needs two steps on the link, so 24 steps is the shortest period of eight fragments without a wait."""
_TENTHS = range(10, 41)
"""The lengths of a job, in tenths of the steps of torchrun."""


class Row(NamedTuple):
    """A row of the table.

    Attributes:
        options: of `gosgd run`.
        rival: the engine for which a user would rewrite the script.
    """

    title: str
    scenario: str
    rival: str
    options: str = ""


ROWS = (
    Row("equal GPUs", "equal", "torchft"),
    Row("two GPUs are 2 and 5 times slower", "unequal", "divided"),
    Row(f"a kill every {KILL_S:g} s", "killed", "torchft"),
    Row("the same kills", "killed", "torchft", "--wait-for-restart 0"),
    Row("a slow link", "slow_link", "diloco", "--exchange method=async_diloco"),
)


class Cell(NamedTuple):
    """The last job of an engine, and whether it has reached the loss."""

    trial: Trial
    outcome: Outcome
    reached: bool


@dataclass(frozen=True)
class Search:
    """Asks for the jobs that a cell needs. Those whose loss does not depend on the time are tuned without sleeps.

    Attributes:
        outcome: runs a trial, or returns its saved outcome.
        steps: of torchrun.
    """

    outcome: Callable[[Trial], Outcome]
    steps: int
    step_s: float

    def _loss(self, trial: Trial) -> float:
        return self.outcome(trial).loss

    @functools.cached_property
    def target(self) -> Trial:
        """The job of torchrun with the best learning rate, which all engines but DiLoCo take over."""
        return min((Trial("equal", "torchrun", self.steps, rate) for rate in RATES), key=self._loss)

    def alone(self) -> Outcome:
        """Return the outcome of one worker with its own batch and the same steps. It must miss the target."""
        return self.outcome(self.target._replace(workers=1))

    def _reaches(self, trial: Trial) -> bool:
        return self._loss(trial) <= self._loss(self.target) + TOLERANCE

    def _lengths(self, trial: Trial) -> list[Trial]:
        return [trial._replace(steps=self.steps * tenths // 10) for tenths in _TENTHS]

    @functools.cached_property
    def diloco(self) -> Trial:
        """The best setting and learning rate of DiLoCo, with the fewest steps that suffice."""
        settings = [self.target._replace(engine="diloco", options=options) for options in DILOCO]
        best = min(settings, key=self._loss)
        lengths = self._lengths(min((best._replace(lr=rate) for rate in RATES), key=self._loss))
        # Short jobs cost less, so the end of the bisection is moved only as far as it must be.
        end = next((end for end in (5, 10, 20) if self._reaches(lengths[end])), len(lengths) - 1)
        return lengths[bisect.bisect_left(lengths, True, hi=end, key=self._reaches)]

    def cell(self, row: Row, engine: str) -> Cell:
        """Return the first job that reaches the loss, or else the longest."""
        if engine == "diloco":
            lengths = [self.diloco]
        else:
            lengths = self._lengths(self.target._replace(engine=engine, options=row.options * (engine == "gosgd")))
        timed = [trial._replace(scenario=row.scenario, step_s=self.step_s) for trial in lengths]
        trial = next(filter(self._reaches, timed), timed[-1])
        return Cell(trial, self.outcome(trial), self._reaches(trial))
