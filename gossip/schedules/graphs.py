"""Built-in communication topologies.

Functions that take only `workers` return one mixing matrix [M, M] or a list of matrices to cycle through. Functions
that also take `step` are called for every exchange, like a user-defined topology.
"""

import itertools
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np

from gosgd.gossip.communication_matrices import Matrix
from gosgd.utils.errors import UserError

Edge = tuple[int, int]


def metropolis(edges: Iterable[Edge], workers: int) -> Matrix:
    """Return the Metropolis mixing matrix of an undirected graph. Self-loops and duplicate edges are ignored.

    Edge (i, j) gets the weight 1 / (1 + max(degree_i, degree_j)), and the diagonal makes each row sum to 1.
    """
    adjacency = np.zeros((workers, workers), bool)
    for worker, peer in edges:
        adjacency[worker, peer] = adjacency[peer, worker] = worker != peer
    degrees = adjacency.sum(1)
    matrix: Matrix = adjacency / (1 + np.maximum.outer(degrees, degrees))
    np.fill_diagonal(matrix, 1 - matrix.sum(1))
    return matrix


def ring(workers: int) -> Matrix:
    """Each worker averages with its two neighbours."""
    return metropolis(((worker, (worker + 1) % workers) for worker in range(workers)), workers)


def torus(workers: int) -> Matrix:
    """Workers form a 2D grid that wraps around and is as close to square as possible."""
    num_rows = max(count for count in range(1, math.isqrt(workers) + 1) if workers % count == 0)
    if num_rows == 1 < workers:
        raise UserError(
            f"torus: got {workers} workers, a prime number, expected a number that forms a grid of at least 2 x 2, such"
            f" as {max(4, workers + 1)}; change the number of workers, or use ring"
        )
    grid = np.arange(workers).reshape(num_rows, -1)
    edges = [edge for axis in (0, 1) for edge in enumerate(np.roll(grid, 1, axis).ravel().tolist())]
    return metropolis(edges, workers)


def hypercube(workers: int) -> Matrix:
    """Workers are neighbours if their ranks differ in one bit."""
    masks = _powers_of_two_below(workers)
    if workers.bit_count() > 1:
        raise UserError(
            f"hypercube: got {workers} workers, expected a power of two such as {masks[-1]} or {2 * masks[-1]}; or use"
            " exponential or base_graph"
        )
    return metropolis(((worker, worker ^ mask) for worker in range(workers) for mask in masks), workers)


def star(workers: int) -> Matrix:
    """The first worker is the only neighbour of all others."""
    return metropolis(((0, worker) for worker in range(workers)), workers)


def complete(workers: int) -> Matrix:
    """Every worker averages with all other workers."""
    return np.full((workers, workers), 1 / workers)


def exponential(workers: int) -> Matrix:
    """Each worker averages with those that are 1, 2, 4, ... ranks ahead (Ying et al. 2021)."""
    return _circulant_average([0, *_powers_of_two_below(workers)], workers)


def one_peer_exponential(workers: int) -> list[Matrix]:
    """Return one matrix per round k, in which each worker averages with the single peer that is 2^k ranks ahead."""
    return [_circulant_average([0, distance], workers) for distance in _powers_of_two_below(workers) or [0]]


def base_graph(workers: int) -> list[Matrix]:
    """The Base-2 graph: exact averaging for any number of workers, with one peer per round (Takezawa et al. 2023).

    For M = 2^p q with odd q, each group of q workers first averages internally. The groups then average pairwise.
    """
    num_groups = workers & -workers  # the largest power of two that divides `workers`
    group_size = workers // num_groups
    intra_group = [np.kron(np.eye(num_groups), matrix) for matrix in _simple_base_graph(group_size)]
    inter_group = [
        np.kron(metropolis(_hypercube_edges(range(num_groups), round_index), num_groups), np.eye(group_size))
        for round_index in range(_ceil_log2(num_groups))
    ]
    return [matrix.astype(np.float64) for matrix in intra_group + inter_group] or [np.eye(1)]


def _simple_base_graph(workers: int) -> list[Matrix]:
    """Return a sequence of matrices that exactly averages an odd number of workers.

    The workers are split into power-of-two groups, one per set bit of M, largest first. Each group averages internally
    by pairwise exchanges. Each group in turn then exchanges with all smaller groups, which makes its mean equal to the
    global mean, and averages internally again.
    """
    group_sizes = [size for size in reversed(_powers_of_two_below(workers + 1)) if workers & size]
    groups = [range(end - size, end) for size, end in zip(group_sizes, itertools.accumulate(group_sizes), strict=True)]
    if len(groups) == 1:
        return []
    num_rounds = _ceil_log2(group_sizes[0])
    matrices = [
        metropolis([pair for group in groups for pair in _hypercube_edges(group, round_index)], workers)
        for round_index in range(num_rounds)
    ]
    for round_index in range(num_rounds + 1):
        pairs = [
            pair
            for index, group in enumerate(groups[:round_index])
            for pair in _hypercube_edges(group, round_index - index - 1)
        ]
        matrix = metropolis(pairs, workers)
        if round_index < len(groups) - 1:
            _mix_with_smaller_groups(
                matrix,
                groups[round_index],
                [worker for group in reversed(groups[round_index + 1 :]) for worker in group],
            )
        matrices.append(matrix)
    return matrices


def _mix_with_smaller_groups(matrix: Matrix, group: range, later_workers: list[int]) -> None:
    """Fill in `matrix` to mix each of `later_workers` with a partner in `group`. The rest of `group` pair up."""
    peer_weight = len(group) / (len(group) + len(later_workers))
    ranks = list(group)
    for worker in later_workers:
        pair = [worker, ranks.pop()]
        matrix[np.ix_(pair, pair)] = [[1 - peer_weight, peer_weight], [peer_weight, 1 - peer_weight]]
    for leftover_pair in zip(ranks[::2], ranks[1::2], strict=False):
        matrix[np.ix_(leftover_pair, leftover_pair)] = 0.5


def random_matching(step: int, workers: int, seed: int) -> Matrix:
    """Average random pairs of workers. With an odd number of workers, one is left unpaired."""
    shuffled_ranks = np.random.default_rng([seed % 2**64, step]).permutation(workers).tolist()
    return metropolis(zip(shuffled_ranks[::2], shuffled_ranks[1::2], strict=False), workers)


def _hypercube_edges(ranks: Sequence[int], round_index: int) -> list[Edge]:
    """Return the edges along one axis of a hypercube of 2^n workers. Successive rounds cycle through the axes."""
    bit = 1 << round_index % _ceil_log2(len(ranks)) if len(ranks) > 1 else 0
    return [(rank, ranks[index ^ bit]) for index, rank in enumerate(ranks)]


def _circulant_average(distances: Sequence[int], workers: int) -> Matrix:
    mean: Matrix = np.mean([np.roll(np.eye(workers), distance, 1) for distance in distances], 0)
    return mean


def _powers_of_two_below(limit: int) -> list[int]:
    return [1 << bit for bit in range(_ceil_log2(limit))]


def _ceil_log2(count: int) -> int:
    return (count - 1).bit_length()


PERIODIC_GRAPHS: dict[str, Callable[[int], Any]] = {
    graph.__name__: graph
    for graph in (ring, torus, hypercube, star, complete, exponential, one_peer_exponential, base_graph)
}
RANDOM_GRAPHS: dict[str, Callable[..., Any]] = {"random_matching": random_matching}
GRAPH_NAMES = [*PERIODIC_GRAPHS, *RANDOM_GRAPHS]
