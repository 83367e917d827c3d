"""Tells ranks whose speeds differ from equal ones, which keep the batches that they have under torchrun."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

_LEAST_LAG, _LAGGING_STEPS, _LOST_STEPS, _LOST_S = 0.05, 3, 1.5, 0.3


class Lag(NamedTuple):
    """The rank that was the slowest one in some steps in a row, and the steps and seconds that it has cost the job."""

    rank: int = -1
    steps: int = 0
    lost_steps: float = 0.0
    lost_s: float = 0.0

    @property
    def is_certain(self) -> bool:
        """Whether the rank is 5 % behind in three or more steps in a row, and has cost 1.5 steps and 0.3 s in them.

        Chance does not do that.
        """
        return self.steps >= _LAGGING_STEPS and self.lost_steps >= _LOST_STEPS and self.lost_s >= _LOST_S

    def after(self, ranks: Sequence[int], costs: Sequence[float], step_s: float) -> Lag:
        """Return the lag after a further step, in which each rank has needed its cost for a sample."""
        if self.is_certain:
            return self
        # The fraction by which a step with equal parts takes longer than one with the best parts.
        lag = max(costs) * math.fsum(1 / cost for cost in costs) / len(costs) - 1
        if lag < _LEAST_LAG:
            return Lag()
        slowest = ranks[costs.index(max(costs))]
        before = self if self.rank == slowest else Lag()
        lost_steps, lost_s = before.lost_steps + min(lag, 1.0), before.lost_s + step_s * lag / (1 + lag)
        return Lag(slowest, before.steps + 1, lost_steps, lost_s)
