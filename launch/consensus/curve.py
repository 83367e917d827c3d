"""The consensus error over time for one method and communication rate."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from gosgd.gossip.analysis.simulator import ConsensusSimConfig
from gosgd.launch.consensus.cases import Case


@dataclass(frozen=True)
class Curve:
    """Consensus error of one case over time.

    Attributes:
        steps: [T], the steps at which the error was measured.
        mean: [T], consensus error, mean over the repeats.
        sem: [T], standard error of the mean; None with a single repeat.
        theory: [T], exact expectation; None if it is unknown.
        level: mean error over the last half of the steps.
        level_sem: standard error of `level`; None with a single repeat.
        messages: model copies sent per local step; None if real workers ran a method that does not count them.
        effective: effective number of workers, 1 / sum(push-sum weight^2), over the last half of the steps.
    """

    case: Case
    steps: NDArray[np.int64]
    mean: NDArray[np.float64]
    sem: NDArray[np.float64] | None
    theory: NDArray[np.float64] | None
    level: float
    level_sem: float | None
    messages: float | None
    effective: float

    @property
    def reported_messages(self) -> float | None:
        """Model copies sent per worker and step: measured for custom code, otherwise derived from the schedule."""
        return self.messages if self.case.code else self.case.messages


def second_half_start(settings: ConsensusSimConfig) -> int:
    """Return the first step of the run's second half, over which the stationary error is averaged."""
    return settings.steps // 2 + 1
