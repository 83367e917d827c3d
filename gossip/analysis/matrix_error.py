"""Expected consensus error of any sequence of mixing matrices, computed from the full covariance matrix.

A local step adds diag(1 / push-sum weight^2) to the covariance C, and the mixing matrix K maps C to K C K^T. The error
is the sum of the workers' variances. All values are divided by the parameter count and the update variance.

Updates are independent of the weights, so a delayed exchange, once applied, gives the same C as a blocking exchange.
"""

import math

import numpy as np
from numpy.typing import NDArray

from gosgd.gossip.communication_matrices import Matrix, Mix, PushSumMix, SyncMixing
from gosgd.gossip.periods import ExchangeSequence
from gosgd.gossip.schedules.mixing import center_matrix, mixing_rate, reads_central_weights
from gosgd.gossip.schedules.push_sum import PushSumWeights

MAX_WORKERS = 1024
"""Limit on the number of workers, because each exchange takes O(workers^3) time to update the covariance matrix."""
_STEADY_STATE_RTOL = 1e-3
"""The steady-state error is only estimated if the burn-in has shrunk the initial transient below this fraction."""
_NUM_BATCH_MEANS = 10
_MAX_MATRIX_SQUARINGS = 50


class _Covariance:
    """Covariance of the workers' deviations from their mean, starting from equal weights."""

    def __init__(self, workers: int, with_center: bool = True, delay: int = 0) -> None:
        self._delay_steps = delay
        self.masses = PushSumWeights(workers)
        self.matrix = np.zeros((workers + 1, workers + 1))
        self._with_center = with_center

    def error(self) -> float:
        return float(self.matrix[1:, 1:].trace())

    def error_per_step(self) -> float:
        """Return the increase in consensus error when every worker takes one local step."""
        return float((1 - 1 / len(self.masses.values)) * (self.masses.values**-2).sum())

    def exchange(self, steps: int, move: Mix) -> Matrix:
        """Advance the covariance by `steps` local steps and one exchange. Return the mean-centered mixing matrix."""
        pre_mix_covariance = self.matrix + np.diag(np.append(0.0, steps * self.masses.values**-2))
        centered_mix = center_matrix(self.masses.advance(move).matrix, self._with_center)
        self.matrix = centered_mix @ pre_mix_covariance @ centered_mix.T
        return centered_mix

    def sums(self, exchanges: ExchangeSequence[Mix]) -> NDArray[np.float64]:
        """Apply all exchanges, and return the error summed over the steps between each exchange and the next."""
        error_sums = []
        for index, op in enumerate(exchanges.moves):
            steps_before, steps_after = exchanges.intervals[index - 1], exchanges.intervals[index]
            error_during_delay = self._sum_of_errors(steps_before, steps_before + self._delay_steps)
            self.exchange(steps_before, op)
            error_sums.append(error_during_delay + self._sum_of_errors(self._delay_steps, steps_after))
        return np.array(error_sums)

    def _sum_of_errors(self, start: int, stop: int) -> float:
        """Return the sum of the errors from `start` to `stop` - 1 local steps after the last exchange."""
        return (stop - start) * (self.error() + self.error_per_step() * (start + stop - 1) / 2)


def expected_error_curve(rule: SyncMixing, workers: int, steps: int, per_round: int) -> NDArray[np.float64]:
    """Return the expected consensus error after each step. Each worker updates on average every `per_round` steps."""
    covariance = _Covariance(workers)
    errors = np.empty(steps)
    last_mix_round = 0
    for steps_done in range(1, steps + 1):
        rounds, remainder = divmod(steps_done, per_round)
        rounds -= rule.delay
        if not remainder and rounds > 0 and isinstance(op := rule.at(rounds - 1), Mix):
            covariance.exchange(rounds - last_mix_round, op)
            last_mix_round = rounds
        errors[steps_done - 1] = (
            covariance.error() + (steps_done / per_round - last_mix_round) * covariance.error_per_step()
        )
    return errors


def steady_state_error(
    exchanges: ExchangeSequence[Mix], workers: int, delay: int = 0
) -> tuple[float, float | None] | None:
    """Return the steady-state consensus error and, for an aperiodic schedule, its standard error.

    Returns None if there are too few exchanges to reach the steady state.
    """
    contraction_factor = mixing_rate(exchanges).factor
    if contraction_factor == 1:
        return math.inf, None
    covariance = _Covariance(workers, reads_central_weights(exchanges.moves), delay)
    if exchanges.is_periodic:
        return _periodic_steady_state(covariance, exchanges), None
    burn_in = len(exchanges.moves) // 2
    if exchanges.intervals[-1] > exchanges.steps / 2:  # the schedule has stopped communicating
        return math.inf, None
    if burn_in < _NUM_BATCH_MEANS or contraction_factor ** (2 * burn_in) > _STEADY_STATE_RTOL:
        return None
    sums, steps = covariance.sums(exchanges), np.array(exchanges.intervals)
    batches = np.array_split(np.arange(burn_in, len(sums)), _NUM_BATCH_MEANS)
    batch_means = [sums[batch].sum() / steps[batch].sum() for batch in batches]
    return float(sums[burn_in:].sum() / steps[burn_in:].sum()), float(
        np.std(batch_means, ddof=1) / math.sqrt(_NUM_BATCH_MEANS)
    )


def _periodic_steady_state(covariance: _Covariance, exchanges: ExchangeSequence[Mix]) -> float:
    """Return the steady-state error: one period maps the covariance C to A C A^T + B, so find that fixed point."""
    if any(isinstance(op, PushSumMix) for op in exchanges.moves):
        covariance.masses.set_to_steady_state(exchanges.moves)
    period_matrix = np.eye(len(covariance.matrix))
    for index, op in enumerate(exchanges.moves):
        period_matrix = covariance.exchange(exchanges.intervals[index - 1], op) @ period_matrix
    for _ in range(_MAX_MATRIX_SQUARINGS):
        if np.abs(period_matrix).max() < np.finfo(np.float64).eps:
            break
        covariance.matrix += period_matrix @ covariance.matrix @ period_matrix.T
        period_matrix = period_matrix @ period_matrix
    return round(float(covariance.sums(exchanges).sum() / exchanges.steps), 15)
