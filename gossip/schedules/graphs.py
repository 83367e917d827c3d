"""The named graphs.

A function of `workers` returns one matrix [M, M], or the matrices of one period. A function of `step` and `workers` is
called for every exchange, like that of a user.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np

from gosgd.gossip.communication_matrices import Matrix
from gosgd.utils.errors import UserError

Edge = tuple[int, int]


def metropolis(edges: Iterable[Edge], workers: int) -> Matrix:
    """Return K [M, M] of an undirected graph: 1 / (1 + the larger degree) on each edge, and the rest on the diagonal.

    Args:
        edges: pairs of workers, counted from 0. Loops and repeated edges are ignored.
    """
    adjacent = np.zeros((workers, workers), bool)
    for one, other in edges:
        adjacent[one, other] = adjacent[other, one] = one != other
    degrees = adjacent.sum(1)
    matrix: Matrix = adjacent / (1 + np.maximum.outer(degrees, degrees))
    np.fill_diagonal(matrix, 1 - matrix.sum(1))
    return matrix


def ring(workers: int) -> Matrix:
    """Each worker averages with its two neighbours."""
    return metropolis(((worker, (worker + 1) % workers) for worker in range(workers)), workers)


def torus(workers: int) -> Matrix:
    """The rows and columns of a grid are rings. The grid is as square as possible."""
    rows = max(count for count in range(1, math.isqrt(workers) + 1) if workers % count == 0)
    if rows == 1 < workers:
        raise UserError(
            f"torus: got {workers} workers, a prime number, expected a number that forms a grid of at least 2 x 2, such"
            f" as {max(4, workers + 1)}; change the number of workers, or use ring"
        )
    grid = np.arange(workers).reshape(rows, -1)
    edges = [edge for axis in (0, 1) for edge in enumerate(np.roll(grid, 1, axis).ravel().tolist())]
    return metropolis(edges, workers)


def hypercube(workers: int) -> Matrix:
    """Workers are neighbours if their ranks differ in one bit."""
    bits = _powers_of_two_below(workers)
    if workers.bit_count() > 1:
        raise UserError(
            f"hypercube: got {workers} workers, expected a power of two such as {bits[-1]} or {2 * bits[-1]}; or use"
            " exponential or base_graph"
        )
    return metropolis(((worker, worker ^ bit) for worker in range(workers) for bit in bits), workers)


def star(workers: int) -> Matrix:
    """The first worker is the only neighbour of all others."""
    return metropolis(((0, worker) for worker in range(workers)), workers)


def complete(workers: int) -> Matrix:
    """All workers take their mean."""
    return np.full((workers, workers), 1 / workers)


def exponential(workers: int) -> Matrix:
    """Each worker averages with those that are 1, 2, 4, ... ranks ahead (Ying et al. 2021)."""
    return _mean_at_distances([0, *_powers_of_two_below(workers)], workers)


def one_peer_exponential(workers: int) -> list[Matrix]:
    """The edges of `exponential` take turns."""
    return [_mean_at_distances([0, distance], workers) for distance in _powers_of_two_below(workers) or [0]]


def base_graph(workers: int) -> list[Matrix]:
    """The Base-2 graph: any number of workers reach their exact mean, with one peer at a time (Takezawa et al. 2023).

    With M = 2^p q and an odd q, groups of q workers first reach their own means. Then these are averaged in pairs.
    """
    groups = workers & -workers  # 2^p
    size = workers // groups
    within = [np.kron(np.eye(groups), matrix) for matrix in _simple_base_graph(size)]
    between = [np.kron(metropolis(_pairs(range(groups), turn), groups), np.eye(size)) for turn in range(_log2(groups))]
    return [matrix.astype(np.float64) for matrix in within + between] or [np.eye(1)]


def _simple_base_graph(workers: int) -> list[Matrix]:
    """Return the matrices that lead an odd number of workers to their mean.

    The workers form one part for each binary digit of M, the largest first. Each part takes its own mean in pairs.
    Then one part after the other trades with all smaller ones, which gives it the mean of all workers as its mean. It
    spreads that among its members in pairs again.
    """
    sizes = [size for size in reversed(_powers_of_two_below(workers + 1)) if workers & size]
    parts = [range(end - size, end) for size, end in zip(sizes, itertools.accumulate(sizes), strict=True)]
    if len(parts) == 1:
        return []
    turns = _log2(sizes[0])
    matrices = [metropolis([pair for part in parts for pair in _pairs(part, turn)], workers) for turn in range(turns)]
    for turn in range(turns + 1):
        pairs = [pair for index, part in enumerate(parts[:turn]) for pair in _pairs(part, turn - index - 1)]
        matrix = metropolis(pairs, workers)
        if turn < len(parts) - 1:
            _trade(matrix, parts[turn], [worker for part in reversed(parts[turn + 1 :]) for worker in part])
        matrices.append(matrix)
    return matrices


def _trade(matrix: Matrix, part: range, behind: list[int]) -> None:
    """Pair each worker behind a part with one of its members. The remaining members average in pairs."""
    share = len(part) / (len(part) + len(behind))
    members = list(part)
    for worker in behind:
        pair = [worker, members.pop()]
        matrix[np.ix_(pair, pair)] = [[1 - share, share], [share, 1 - share]]
    for remaining in zip(members[::2], members[1::2], strict=False):
        matrix[np.ix_(remaining, remaining)] = 0.5


def random_matching(step: int, workers: int, seed: int) -> Matrix:
    """Random pairs of workers take their means. With an odd number of workers, one rests."""
    order = np.random.default_rng([seed % 2**64, step]).permutation(workers).tolist()
    return metropolis(zip(order[::2], order[1::2], strict=False), workers)


def _pairs(members: Sequence[int], turn: int) -> list[Edge]:
    """Return the edges along one axis of a hypercube of 2^n members. The axes take turns."""
    bit = 1 << turn % _log2(len(members)) if len(members) > 1 else 0
    return [(member, members[index ^ bit]) for index, member in enumerate(members)]


def _mean_at_distances(distances: Sequence[int], workers: int) -> Matrix:
    mean: Matrix = np.mean([np.roll(np.eye(workers), distance, 1) for distance in distances], 0)
    return mean


def _powers_of_two_below(limit: int) -> list[int]:
    return [1 << bit for bit in range(_log2(limit))]


def _log2(count: int) -> int:
    """Return the binary logarithm, rounded up."""
    return (count - 1).bit_length()


PERIODIC_GRAPHS: dict[str, Callable[[int], Any]] = {
    graph.__name__: graph
    for graph in (ring, torus, hypercube, star, complete, exponential, one_peer_exponential, base_graph)
}
RANDOM_GRAPHS: dict[str, Callable[..., Any]] = {"random_matching": random_matching}
GRAPHS = [*PERIODIC_GRAPHS, *RANDOM_GRAPHS]
