"""How fast the matrices of a schedule bring the workers together, and what keeps them from it."""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from typing import Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gosgd.gossip.communication_matrices import Matrix, Mix, Push
from gosgd.gossip.periods import Exchanges
from gosgd.gossip.schedules.push_sum import Masses

_ZERO = 1e-10
"""Factors and gaps below this are rounding errors."""
_FEWEST_PRODUCTS = 32
"""One matrix alone can lead to the exact mean after several exchanges, as that of a de Bruijn graph does."""
_NAMED = 4


class Rate(NamedTuple):
    """The rate at which the differences between the workers shrink.

    Attributes:
        factor: on their norm in one exchange, in the long run. The spectral gap is 1 minus this.
        source: the second eigenvalue of the product over the `period`; the square root of that of E[K^T K], the
            `expectation`; or the norm of the `product` of all matrices that were seen.
        exact_after: the number of exchanges after which all workers are equal, if there is one.
    """

    factor: float
    source: Literal["period", "expectation", "product"]
    exact_after: int | None = None


def centered(matrix: Matrix, uses_center: bool) -> Matrix:
    """Return K [M + 1, M + 1] followed by the subtraction of the workers' mean, with w~ only if the workers use it."""
    differences: Matrix = matrix - matrix[1:].mean(0)
    if not uses_center:
        differences[0] = 0
    return differences


def reads_center(moves: Sequence[Mix]) -> bool:
    """Return whether w~ has an effect on the workers."""
    return any(move.matrix[1:, 0].any() for move in moves)


def rate_of(exchanges: Exchanges[Mix]) -> Rate:
    """Return the rate of a schedule."""
    moves = exchanges.moves
    if not moves:
        return Rate(1.0, "product")
    with_center = reads_center(moves)
    if any(isinstance(move, Push) for move in moves) and all(move.preserves_mean for move in moves):
        # P keeps vectors with a sum of 0 among themselves, and the workers agree when these have vanished.
        factors = [centered(move.matrix.T, False).T for move in moves]
    else:
        masses = Masses(len(moves[0].matrix) - 1)
        factors = [centered(masses.advance(move).matrix, with_center) for move in moves]
    if exchanges.is_periodic:
        rate = _periodic_rate(factors)
    elif _seem_independent(moves):
        rate = Rate(_root_mean_square(factors), "expectation")
    else:
        _, logarithms = _product(factors)
        rate = Rate(math.exp(np.mean(logarithms)), "product")
    return rate._replace(factor=1.0) if rate.factor > 1 - _ZERO or len(_groups(moves)) > 1 else rate


def _product(factors: Sequence[Matrix]) -> tuple[Matrix, list[float]]:
    """Return the product with a norm of 1, and the logarithm of each factor on its norm, up to the first -inf."""
    product = np.eye(len(factors[0]))
    logarithms: list[float] = []
    for factor in factors:
        product = factor @ product
        norm = float(np.linalg.norm(product))
        if norm < _ZERO:
            return product, [*logarithms, -math.inf]
        product /= norm
        logarithms.append(math.log(norm))
    return product, logarithms


def _periodic_rate(factors: list[Matrix]) -> Rate:
    _, logarithms = _product(factors * max(2, _FEWEST_PRODUCTS // len(factors)))
    if logarithms[-1] == -math.inf:
        return Rate(0.0, "period", exact_after=len(logarithms))
    product, logarithms = _product(factors)
    radius = float(np.abs(np.linalg.eigvals(product)).max())
    return Rate(radius ** (1 / len(factors)) * math.exp(np.mean(logarithms)), "period")


def _seem_independent(moves: Sequence[Mix]) -> bool:
    """Return whether E[K^T K] applies: to doubly stochastic matrices that keep changing, unlike those of a warm-up."""
    changes = sum(one is not other for one, other in itertools.pairwise(moves))
    doubly_stochastic = all(move.preserves_mean and not move.uses_center and type(move) is Mix for move in moves)
    return doubly_stochastic and changes > len(moves) / 10


def _root_mean_square(factors: Sequence[Matrix]) -> float:
    """Estimate the square root of the largest eigenvalue of E[K^T K].

    The largest eigenvalue of a sample mean is too high. So one half of the sample chooses the direction, and the other
    half measures it.
    """
    halves = np.array_split(np.random.default_rng(0).permutation(len(factors)), 2)
    first, second = (sum(factors[index].T @ factors[index] for index in half) / len(half) for half in halves)
    squares = []
    for choosing, measuring in ((first, second), (second, first)):
        direction = np.linalg.eigh(choosing)[1][:, -1]
        squares.append(direction @ measuring @ direction)
    return math.sqrt(max(0.0, float(np.mean(squares))))


def problems(exchanges: Exchanges[Mix]) -> list[str]:
    """Return one sentence for each reason for which two or more workers do not converge to their mean."""
    moves = exchanges.moves
    seen = "" if exchanges.searched is None else f" in the first {exchanges.searched:,} steps"
    if not moves:
        return [f"the graph is disconnected: there is no exchange{seen}, so each worker trains a model of its own"]
    found = []
    groups = _groups(moves)
    reached = _closure(_edges(moves))[1:, 1:]
    if len(groups) > 1:
        names = _listed([f"({_listed([f'w{row}' for row in group])})" for group in groups])
        found.append(
            f"the graph is disconnected{seen}: the {len(groups)} groups {names} train separate models; add edges"
            " between them"
        )
    elif not reached.all():
        target, source = np.argwhere(~reached)[0] + 1
        found.append(
            f"the graph is not strongly connected{seen}: the weights of w{source} never reach w{target}; add a path"
            " in this direction"
        )
    elif exchanges.is_periodic and rate_of(exchanges).factor == 1:
        found.append(
            "the graph is connected, but the workers pass their weights around and never agree; give the matrices"
            " positive diagonals"
        )
    biased = next((move for move in moves if not move.preserves_mean and not move.uses_center), None)
    if biased is not None:
        sums = biased.matrix.sum(0)
        column = int(np.abs(sums - 1).argmax())
        found.append(
            f"the mean is not preserved: column {column} has a sum of {sums[column]:.7g}, not 1, so some workers' data"
            " count more than others'; use Metropolis weights, or columns that sum to 1 for push-sum"
        )
    return found


def _edges(moves: Sequence[Mix]) -> NDArray[np.bool_]:
    """[M + 1, M + 1], whether the row ever receives from the column. A w~ that no worker reads connects nobody."""
    edges = np.eye(len(moves[0].matrix), dtype=bool)
    for move in moves:
        edges |= move.matrix != 0
    edges[0, 1:] &= reads_center(moves)
    return edges


def _closure(edges: NDArray[np.bool_]) -> NDArray[np.bool_]:
    """Return between which rows there is a path. Each product doubles the length of the paths."""
    for _ in range(len(edges).bit_length()):
        numbers = edges.astype(np.float32)
        edges = numbers @ numbers > 0
    return edges


def _groups(moves: Sequence[Mix]) -> list[tuple[int, ...]]:
    """Return the rows of the workers in each connected component."""
    edges = _edges(moves)
    return sorted({tuple((np.flatnonzero(row) + 1).tolist()) for row in _closure(edges | edges.T)[1:, 1:]})


def _listed(names: list[str]) -> str:
    return ", ".join(names if len(names) <= _NAMED else [*names[: _NAMED - 1], "..."])
