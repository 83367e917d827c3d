"""The masses of push-sum, which turn a column-stochastic P into a row-stochastic K.

    m' = P m,    K[r, s] = P[r, s] m[s] / m'[r]

K preserves the mean of the workers by mass. A worker divides its update by its mass, so that all updates count equally
in that mean. This is stochastic gradient push (Assran et al. 2019), written for its de-biased weights.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

from gosgd.gossip.communication_matrices import Mix, MixingOp, Push
from gosgd.utils.errors import UserError

_SMALLEST_MASS = 1e-9
_SQUARINGS = 40
AnyMove = TypeVar("AnyMove", bound=MixingOp)


class Masses:
    """The masses of all workers. Each worker computes them from the schedule, so they are never sent.

    Attributes:
        are_equal: whether all masses are 1, as they are without push-sum. A simulation asks at every event.
    """

    def __init__(self, workers: int) -> None:
        self.values = np.ones(workers)

    @property
    def values(self) -> NDArray[np.float64]:
        """[M], with a mean of 1."""
        return self._values

    @values.setter
    def values(self, values: NDArray[np.float64]) -> None:
        self._values, self.are_equal = values, bool((values == 1).all())

    def advance(self, move: AnyMove) -> AnyMove | Mix:
        """Move the masses, and return the move of the weights. A matrix that is only row-stochastic resets the masses.

        Raises:
            UserError: a worker has lost its mass.
        """
        if not isinstance(move, Push) and self.are_equal:
            return move
        if not isinstance(move, Mix) or move.uses_center or not move.preserves_mean:
            self.values = np.ones(len(self.values))
            return move
        sent = move.matrix * np.append(1.0, self.values)
        received = sent.sum(1)
        self.values = received[1:] / received[1:].mean()  # rounding errors would change the total
        if self.values.min() < _SMALLEST_MASS:
            raise UserError(
                f"the push-sum weight of worker w{self.values.argmin() + 1} has fallen to"
                f" {self.values.min():.1g}, too small to divide its updates by; use a strongly connected graph, in"
                " which weight also flows back to this worker"
            )
        return Mix(move.rows, sent / received[:, None])

    def settle(self, period: Sequence[Mix]) -> None:
        """Take the values that the masses have after very many periods.

        Raises:
            UserError: a worker has lost its mass by then.
        """
        if all(move.preserves_mean and not move.uses_center for move in period):
            product = np.eye(len(self.values))
            for move in period:
                product = move.matrix[1:, 1:] @ product
            for _ in range(_SQUARINGS):
                product = product @ product
                product /= product.sum(0)
            self.values = product.sum(1)
        for move in period:  # one period suffices if it resets the masses
            self.advance(move)
