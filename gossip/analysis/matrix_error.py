"""Expected consensus error of any sequence of mixing matrices, computed from the full covariance matrix.

A local step adds Q = diag(1 / mass^2) to the covariance C [M + 1, M + 1], and an exchange maps C to K C K^T. The error
is the trace of the workers' block. All values are divided by the parameter count and the update variance.

Updates are independent of the weights, so a delayed exchange, once applied, gives the same C as a blocking exchange.
"""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import NDArray

from gosgd.gossip.communication_matrices import Matrix, Mix, Push, SyncMixing
from gosgd.gossip.periods import ExchangeSequence
from gosgd.gossip.schedules.mixing import centered, mixing_rate, reads_center
from gosgd.gossip.schedules.push_sum import Masses

MAX_WORKERS = 1024
"""Bounds the run time, because updating the covariance costs 4 M^3 operations per exchange."""
_STEADY_STATE_RTOL = 1e-3
"""Measurement starts once the error is within this relative distance of its steady-state value."""
_BATCHES = 10
_MAX_SQUARINGS = 50


class _Covariance:
    """Covariance of the workers' deviations from their mean, starting from equal weights."""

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
        """Advance by `steps` local steps and one exchange, and return the centered mixing matrix."""
        before = self.matrix + np.diag(np.append(0.0, steps * self.masses.values**-2))
        factor = centered(self.masses.advance(move).matrix, self._with_center)
        self.matrix = factor @ before @ factor.T
        return factor

    def sums(self, exchanges: ExchangeSequence[Mix]) -> NDArray[np.float64]:
        """Apply all exchanges, and return the error summed over the steps between each exchange and the next."""
        sums = []
        for index, op in enumerate(exchanges.moves):
            before, after = exchanges.intervals[index - 1], exchanges.intervals[index]
            in_flight = self._sum_of_errors(before, before + self._delay)
            self.exchange(before, op)
            sums.append(in_flight + self._sum_of_errors(self._delay, after))
        return np.array(sums)

    def _sum_of_errors(self, start: int, stop: int) -> float:
        """Return the sum of the errors from `start` to `stop` - 1 local steps after the last exchange."""
        return (stop - start) * (self.error() + self.growth() * (start + stop - 1) / 2)


def expected(rule: SyncMixing, workers: int, steps: int, per_round: int) -> NDArray[np.float64]:
    """Return the expected consensus error after each step. Each worker updates on average every `per_round` steps."""
    covariance = _Covariance(workers)
    errors = np.empty(steps)
    last_exchange = 0
    for steps_done in range(1, steps + 1):
        rounds, rest = divmod(steps_done, per_round)
        rounds -= rule.delay
        if not rest and rounds > 0 and isinstance(op := rule.at(rounds - 1), Mix):
            covariance.exchange(rounds - last_exchange, op)
            last_exchange = rounds
        errors[steps_done - 1] = covariance.error() + (steps_done / per_round - last_exchange) * covariance.growth()
    return errors


def stationary(exchanges: ExchangeSequence[Mix], workers: int, delay: int = 0) -> tuple[float, float | None] | None:
    """Return the steady-state consensus error and, for an aperiodic schedule, its standard error.

    Returns None if there are too few exchanges to reach the steady state.
    """
    factor = mixing_rate(exchanges).factor
    if factor == 1:
        return math.inf, None
    covariance = _Covariance(workers, reads_center(exchanges.moves), delay)
    if exchanges.is_periodic:
        return _periodic_steady_state(covariance, exchanges), None
    half = len(exchanges.moves) // 2
    if exchanges.intervals[-1] > exchanges.steps / 2:  # the schedule has stopped communicating
        return math.inf, None
    if half < _BATCHES or factor ** (2 * half) > _STEADY_STATE_RTOL:
        return None
    sums, steps = covariance.sums(exchanges), np.array(exchanges.intervals)
    batches = np.array_split(np.arange(half, len(sums)), _BATCHES)
    means = [sums[batch].sum() / steps[batch].sum() for batch in batches]
    return float(sums[half:].sum() / steps[half:].sum()), float(np.std(means, ddof=1) / math.sqrt(_BATCHES))


def _periodic_steady_state(covariance: _Covariance, exchanges: ExchangeSequence[Mix]) -> float:
    """Return the steady-state error. One period maps C to A C A^T + B; repeated squaring finds the fixed point."""
    if any(isinstance(op, Push) for op in exchanges.moves):
        covariance.masses.settle(exchanges.moves)
    period = np.eye(len(covariance.matrix))
    for index, op in enumerate(exchanges.moves):
        period = covariance.exchange(exchanges.intervals[index - 1], op) @ period
    for _ in range(_MAX_SQUARINGS):
        if np.abs(period).max() < np.finfo(np.float64).eps:
            break
        covariance.matrix += period @ covariance.matrix @ period.T
        period = period @ period
    return round(float(covariance.sums(exchanges).sum() / exchanges.steps), 15)
