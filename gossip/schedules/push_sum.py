"""Push-sum weights (masses) m, which turn a column-stochastic matrix P into a row-stochastic mixing matrix K.

    m' = P m,    K[r, s] = P[r, s] m[s] / m'[r]

K preserves the mass-weighted mean of the workers. Each worker divides its update by its mass, so that all updates count
equally in that mean. This is stochastic gradient push (Assran et al. 2019), expressed in its de-biased weights.
"""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from gosgd.gossip.communication_matrices import Mix, MixingOp, PushSumMix
from gosgd.utils.errors import UserError

_MIN_MASS = 1e-9
_NUM_MATRIX_SQUARINGS = 40


class PushSumWeights:
    """The push-sum weights of all workers. Each worker computes them from the schedule, so they are never sent.

    Attributes:
        are_equal: whether all weights are 1, as without push-sum. Cached because the simulator reads it every step.
    """

    def __init__(self, workers: int) -> None:
        self.values = np.ones(workers)

    @property
    def values(self) -> NDArray[np.float64]:
        """The push-sum weight of each worker, normalized to a mean of 1."""
        return self._values

    @values.setter
    def values(self, values: NDArray[np.float64]) -> None:
        self._values, self.are_equal = values, bool((values == 1).all())

    def advance[Op: MixingOp](self, move: Op) -> Op | Mix:
        """Update the push-sum weights, and return the row-stochastic operation to apply to the model weights.

        A matrix that is not column-stochastic resets them to 1. Raises `UserError` if a push-sum weight vanishes.
        """
        if not isinstance(move, PushSumMix) and self.are_equal:
            return move
        if not isinstance(move, Mix) or move.uses_center or not move.preserves_mean:
            self.values = np.ones(len(self.values))
            return move
        sent_mass = move.matrix * np.append(1.0, self.values)
        received_mass = sent_mass.sum(1)
        self.values = received_mass[1:] / received_mass[1:].mean()  # renormalize so rounding errors do not accumulate
        if self.values.min() < _MIN_MASS:
            raise UserError(
                f"the push-sum weight of worker w{self.values.argmin() + 1} has fallen to"
                f" {self.values.min():.1g}, too small to divide its updates by; use a strongly connected graph, in"
                " which weight also flows back to this worker"
            )
        return Mix(move.rows, sent_mass / received_mass[:, None])

    def set_to_steady_state(self, period: Sequence[Mix]) -> None:
        """Set the push-sum weights to their steady state. Raises `UserError` if a worker's weight vanishes."""
        if all(op.preserves_mean and not op.uses_center for op in period):
            period_matrix = np.eye(len(self.values))
            for op in period:
                period_matrix = op.matrix[1:, 1:] @ period_matrix
            for _ in range(_NUM_MATRIX_SQUARINGS):
                period_matrix = period_matrix @ period_matrix
                period_matrix /= period_matrix.sum(0)
            self.values = period_matrix.sum(1)
        for op in period:  # validates the weights; also reaches the steady state if a matrix resets them to 1
            self.advance(op)
