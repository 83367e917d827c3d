"""Expected consensus error of any sequence of matrices, from the covariance of the workers' differences.

A local step adds Q = diag(1 / mass^2) to the covariance C [M + 1, M + 1], and an exchange makes it K C K^T. The error
is the trace over the workers. All values are divided by the dimension and the variance of the updates.

The updates do not depend on the weights, so once a delayed exchange is applied, C is the same as after a blocking one.
"""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import NDArray

from gosgd.gossip.communication_matrices import Matrix, Mix, Push, SyncMixing
from gosgd.gossip.periods import Exchanges
from gosgd.gossip.schedules.mixing import centered, rate_of, reads_center
from gosgd.gossip.schedules.push_sum import Masses

MOST_WORKERS = 1024
"""An exchange takes 4 M^3 operations."""
_SETTLED = 1e-3
"""The share of its long-run value that the error may still lack when its measurement begins."""
_BATCHES = 10
_DOUBLINGS = 50


class _Covariance:
    """C of the differences from the workers' mean, beginning at a consensus."""

    def __init__(self, workers: int, with_center: bool = True, delay: int = 0) -> None:
        self._delay = delay
        self.masses = Masses(workers)
        self.matrix = np.zeros((workers + 1, workers + 1))
        self._with_center = with_center

    def error(self) -> float:
        return float(self.matrix[1:, 1:].trace())

    def growth(self) -> float:
        """Return the error that one local step of all workers adds."""
        return float((1 - 1 / len(self.masses.values)) * (self.masses.values**-2).sum())

    def exchange(self, steps: int, move: Mix) -> Matrix:
        """Make local steps and then an exchange. Return the factor on the differences."""
        before = self.matrix + np.diag(np.append(0.0, steps * self.masses.values**-2))
        factor = centered(self.masses.advance(move).matrix, self._with_center)
        self.matrix = factor @ before @ factor.T
        return factor

    def sums(self, exchanges: Exchanges[Mix]) -> NDArray[np.float64]:
        """Make all exchanges, and return the sum of the errors over the interval after each."""
        sums = []
        for index, move in enumerate(exchanges.moves):
            before, after = exchanges.intervals[index - 1], exchanges.intervals[index]
            in_flight = self._sum_of_errors(before, before + self._delay)
            self.exchange(before, move)
            sums.append(in_flight + self._sum_of_errors(self._delay, after))
        return np.array(sums)

    def _sum_of_errors(self, start: int, stop: int) -> float:
        """Return the sum of the errors from `start` to `stop` - 1 local steps after the last exchange."""
        return (stop - start) * (self.error() + self.growth() * (start + stop - 1) / 2)


def expected(rule: SyncMixing, workers: int, steps: int, per_round: int) -> NDArray[np.float64]:
    """[steps], the error after each step. In `per_round` steps, each worker makes one update on average."""
    covariance = _Covariance(workers)
    errors = np.empty(steps)
    last_exchange = 0
    for done in range(1, steps + 1):
        rounds, rest = divmod(done, per_round)
        rounds -= rule.delay
        if not rest and rounds > 0 and isinstance(move := rule.at(rounds - 1), Mix):
            covariance.exchange(rounds - last_exchange, move)
            last_exchange = rounds
        errors[done - 1] = covariance.error() + (done / per_round - last_exchange) * covariance.growth()
    return errors


def stationary(exchanges: Exchanges[Mix], workers: int, delay: int = 0) -> tuple[float, float | None] | None:
    """Return the long-run mean of the error, and its standard error if there is no period.

    Returns:
        None if the exchanges that were seen are too few for the error to settle.
    """
    factor = rate_of(exchanges).factor
    if factor == 1:
        return math.inf, None
    covariance = _Covariance(workers, reads_center(exchanges.moves), delay)
    if exchanges.is_periodic:
        return _periodic(covariance, exchanges), None
    half = len(exchanges.moves) // 2
    if exchanges.intervals[-1] > exchanges.steps / 2:  # the exchanges have ended
        return math.inf, None
    if half < _BATCHES or factor ** (2 * half) > _SETTLED:
        return None
    sums, steps = covariance.sums(exchanges), np.array(exchanges.intervals)
    batches = np.array_split(np.arange(half, len(sums)), _BATCHES)
    means = [sums[batch].sum() / steps[batch].sum() for batch in batches]
    return float(sums[half:].sum() / steps[half:].sum()), float(np.std(means, ddof=1) / math.sqrt(_BATCHES))


def _periodic(covariance: _Covariance, exchanges: Exchanges[Mix]) -> float:
    """A period makes C into A C A^T + B. Its fixed point is the sum of A^n B A^nT, whose terms double in each turn."""
    if any(isinstance(move, Push) for move in exchanges.moves):
        covariance.masses.settle(exchanges.moves)
    period = np.eye(len(covariance.matrix))
    for index, move in enumerate(exchanges.moves):
        period = covariance.exchange(exchanges.intervals[index - 1], move) @ period
    for _ in range(_DOUBLINGS):
        if np.abs(period).max() < np.finfo(np.float64).eps:
            break
        covariance.matrix += period @ covariance.matrix @ period.T
        period = period @ period
    return round(float(covariance.sums(exchanges).sum() / exchanges.steps), 15)
