"""The consensus error over time for one method and communication rate."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from gosgd.gossip.analysis.simulator import ConsensusSimConfig
from gosgd.launch.experiments.consensus.cases import Case


@dataclass(frozen=True)
class Curve:
    """Consensus error of one method over time. The arrays have one entry per measured step."""

    case: Case
    steps: NDArray[np.int64]
    mean: NDArray[np.float64]  # consensus error, averaged over the repeated simulations
    sem: NDArray[np.float64] | None  # standard error of the mean; None with a single repeat
    theory: NDArray[np.float64] | None  # theoretical expected error; None if it is unknown
    level: float  # steady-state error: the mean over the second half of the run
    level_sem: float | None  # standard error of `level`; None with a single repeat
    messages: float | None  # model copies sent per local step; None if the method does not count them
    effective: float  # effective number of workers in the weighted average, 1 / sum(weight^2), at steady state

    @property
    def reported_messages(self) -> float | None:
        """Model copies sent per worker and step: the measured value for user-defined code, else the expected value."""
        return self.messages if self.case.custom_code else self.case.messages


def second_half_start(settings: ConsensusSimConfig) -> int:
    """Return the first step of the run's second half, over which the stationary error is averaged."""
    return settings.steps // 2 + 1
