"""The consensus error of one method and rate over time."""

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
        case: method and rate.
        steps: [T], numbers of steps after which the error was measured.
        mean: [T], consensus error, mean over the repeats.
        sem: [T], standard error of the mean; None with a single repeat.
        theory: [T], exact expectation; None if it is unknown.
        level: mean error over the last half of the steps.
        level_sem: standard error of the level; None with a single repeat.
        messages: vectors that were sent per local step; None if a live method does not count them.
        effective: effective number of workers, 1 / sum lambda_m^2, over the last half of the steps.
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
        """Vectors per worker and step: those of the schedule, or the measured ones of a user's code."""
        return self.messages if self.case.code else self.case.messages


def since(settings: ConsensusSimConfig) -> int:
    """First step of the last half, over which levels are computed."""
    return settings.steps // 2 + 1
