"""Computes the convergence rate of a sequence of mixing matrices, and diagnoses why it may not reach consensus."""

import itertools
import math
from collections.abc import Sequence
from typing import Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gosgd.gossip.communication_matrices import Matrix, Mix, PushSumMix
from gosgd.gossip.periods import ExchangeSequence
from gosgd.gossip.schedules.push_sum import PushSumWeights

_EPSILON = 1e-10
"""Norms and spectral gaps below this threshold are treated as zero."""
_EXACT_CONSENSUS_TEST_ROUNDS = 32
"""Matrices to multiply when testing whether a topology averages exactly, which can take several of its periods."""
_MIN_EXCHANGES_PER_WORKER = 10
"""A shorter job may end before a sound topology, such as random pairs, has connected all workers."""
_MAX_LISTED_NAMES = 4


class MixingRate(NamedTuple):
    """The rate at which the differences between the workers shrink.

    Attributes:
        factor: asymptotic contraction factor per exchange. The spectral gap is 1 - factor.
        source: how the factor was computed from the mixing matrices K: "period" uses the second eigenvalue of one
            period's product, "expectation" uses E[K^T K], and "product" uses the norm of the product of all matrices.
        exact_after: number of exchanges after which all workers have exactly equal weights, or None.
    """

    factor: float
    source: Literal["period", "expectation", "product"]
    exact_after: int | None = None


def center_matrix(matrix: Matrix, uses_center: bool) -> Matrix:
    """Return the matrix that mixes and then subtracts the workers' mean. Row 0 (the server) is zeroed if unused."""
    centered_matrix: Matrix = matrix - matrix[1:].mean(0)
    if not uses_center:
        centered_matrix[0] = 0
    return centered_matrix


def reads_central_weights(moves: Sequence[Mix]) -> bool:
    return any(op.matrix[1:, 0].any() for op in moves)


def mixing_rate(exchanges: ExchangeSequence[Mix]) -> MixingRate:
    """Return the rate at which a schedule converges to consensus."""
    ops = exchanges.moves
    if not ops:
        return MixingRate(1.0, "product")
    with_center = reads_central_weights(ops)
    if any(isinstance(op, PushSumMix) for op in ops) and all(op.preserves_mean for op in ops):
        # `center_matrix` needs rows that sum to 1, but in push-sum matrices the columns do, so transpose them.
        matrices = [center_matrix(op.matrix.T, False).T for op in ops]
    else:
        masses = PushSumWeights(len(ops[0].matrix) - 1)
        matrices = [center_matrix(masses.advance(op).matrix, with_center) for op in ops]
    if exchanges.is_periodic:
        rate = _periodic_rate(matrices)
    elif _look_iid(ops):
        rate = MixingRate(_rms_contraction(matrices), "expectation")
    else:
        _, log_norms = _normalized_product(matrices)
        rate = MixingRate(math.exp(np.mean(log_norms)), "product")
    return rate._replace(factor=1.0) if rate.factor > 1 - _EPSILON or len(_connected_components(ops)) > 1 else rate


def _normalized_product(matrices: Sequence[Matrix]) -> tuple[Matrix, list[float]]:
    """Multiply the matrices, rescaling to unit norm after each to avoid underflow.

    Returns the product and the log of each divided-out norm. The list ends early with -inf if the product vanishes.
    """
    product = np.eye(len(matrices[0]))
    log_norms: list[float] = []
    for matrix in matrices:
        product = matrix @ product
        norm = float(np.linalg.norm(product))
        if norm < _EPSILON:
            return product, [*log_norms, -math.inf]
        product /= norm
        log_norms.append(math.log(norm))
    return product, log_norms


def _periodic_rate(matrices: list[Matrix]) -> MixingRate:
    _, log_norms = _normalized_product(matrices * max(2, _EXACT_CONSENSUS_TEST_ROUNDS // len(matrices)))
    if log_norms[-1] == -math.inf:
        return MixingRate(0.0, "period", exact_after=len(log_norms))
    product, log_norms = _normalized_product(matrices)
    spectral_radius = float(np.abs(np.linalg.eigvals(product)).max())
    return MixingRate(spectral_radius ** (1 / len(matrices)) * math.exp(np.mean(log_norms)), "period")


def _look_iid(ops: Sequence[Mix]) -> bool:
    """Guess whether the matrices are random (i.i.d.) and doubly stochastic: they must change in over 10% of rounds."""
    num_changes = sum(previous is not current for previous, current in itertools.pairwise(ops))
    doubly_stochastic = all(op.preserves_mean and not op.uses_center and type(op) is Mix for op in ops)
    return doubly_stochastic and num_changes > len(ops) / 10


def _rms_contraction(matrices: Sequence[Matrix]) -> float:
    """Estimate the RMS contraction per exchange: the square root of the largest eigenvalue of E[K^T K].

    The top eigenvalue of a sample mean is biased upwards, so the eigenvector is fitted on one half of the sample and
    evaluated on the other half.
    """
    halves = np.array_split(np.random.default_rng(0).permutation(len(matrices)), 2)
    first_gram, second_gram = (
        np.asarray(sum(matrices[index].T @ matrices[index] for index in half.tolist()) / len(half)) for half in halves
    )
    eigenvalue_estimates = []
    for fit_half, held_out_half in ((first_gram, second_gram), (second_gram, first_gram)):
        top_eigenvector = np.linalg.eigh(fit_half)[1][:, -1]
        eigenvalue_estimates.append(top_eigenvector @ held_out_half @ top_eigenvector)
    return math.sqrt(max(0.0, float(np.mean(eigenvalue_estimates))))


def describe_groups(ops: Sequence[Mix], scope: str = "") -> str | None:
    """Describe the groups of workers between which these operations have no edge, if there are several."""
    groups = _connected_components(ops)
    if len(groups) == 1:
        return None
    names = _join_names([f"({_join_names([f'w{row}' for row in group])})" for group in groups])
    return (
        f"the graph is disconnected{scope}: the {len(groups)} groups {names} train separate models; add edges between"
        " them"
    )


def find_missing_path(exchanges: ExchangeSequence[Mix]) -> str | None:
    """Describe workers whose weights never reach some others, if there are any."""
    ops = exchanges.moves
    scope = "" if exchanges.searched is None else f" in the first {exchanges.searched:,} steps"
    if not ops:
        return f"the graph is disconnected: there is no exchange{scope}, so each worker trains a model of its own"
    if problem := describe_groups(ops, scope):
        return problem
    reachable = _transitive_closure(_adjacency_matrix(ops))[1:, 1:]
    if not reachable.all():
        target, source = np.argwhere(~reachable)[0] + 1
        return (
            f"the graph is not strongly connected{scope}: the weights of w{source} never reach w{target}; add a path"
            " in this direction"
        )
    return None


def find_separation(exchanges: ExchangeSequence[Mix]) -> str | None:
    """Return why these exchanges never bring all workers together, or None if they do."""
    if problem := find_missing_path(exchanges):
        return problem
    if exchanges.is_periodic and mixing_rate(exchanges).factor == 1:
        return (
            "the graph is connected, but the workers pass their weights around and never agree; give the matrices"
            " positive diagonals"
        )
    return None


class UsedEdges:
    """The union of a job's graphs. A topology function may connect the workers at any step, up to the last."""

    def __init__(self, workers: int) -> None:
        self._edges = np.eye(workers + 1, dtype=bool)
        self._ops: list[Mix] = []  # those that have added an edge
        self._count = 0

    def add(self, op: Mix) -> None:
        self._count += 1
        if op.matrix[~self._edges].any():
            self._edges |= op.matrix != 0
            self._ops.append(op)

    def find_separation(self, steps: int) -> str | None:
        if self._count < _MIN_EXCHANGES_PER_WORKER * (len(self._edges) - 1):
            return None
        return find_missing_path(ExchangeSequence(self._ops, (), steps, is_periodic=False, searched=steps))


def convergence_warnings(exchanges: ExchangeSequence[Mix]) -> list[str]:
    """Return a warning message for each reason why the workers would not converge to their mean."""
    ops, separation = exchanges.moves, find_separation(exchanges)
    messages = [] if separation is None else [separation]
    biased_op = next((op for op in ops if not op.preserves_mean and not op.uses_center), None)
    if biased_op is not None:
        sums = biased_op.matrix.sum(0)
        column = int(np.abs(sums - 1).argmax())
        messages.append(
            f"the mean is not preserved: column {column} has a sum of {sums[column]:.7g}, not 1, so some workers' data"
            " count more than others'; use Metropolis weights, or columns that sum to 1 for push-sum"
        )
    return messages


def _adjacency_matrix(ops: Sequence[Mix]) -> NDArray[np.bool_]:
    """Return a boolean matrix whose entry [receiver, sender] is true if any of the operations uses that edge."""
    edges = np.eye(len(ops[0].matrix), dtype=bool)
    for op in ops:
        edges |= op.matrix != 0
    edges[0, 1:] &= reads_central_weights(ops)
    return edges


def _transitive_closure(edges: NDArray[np.bool_]) -> NDArray[np.bool_]:
    for _ in range(len(edges).bit_length()):
        adjacency = edges.astype(np.float32)
        edges = adjacency @ adjacency > 0
    return edges


def _connected_components(ops: Sequence[Mix]) -> list[tuple[int, ...]]:
    """Return the connected components of the communication graph, as tuples of one-based worker indices."""
    edges = _adjacency_matrix(ops)
    return sorted({tuple((np.flatnonzero(row) + 1).tolist()) for row in _transitive_closure(edges | edges.T)[1:, 1:]})


def _join_names(names: list[str]) -> str:
    return ", ".join(names if len(names) <= _MAX_LISTED_NAMES else [*names[: _MAX_LISTED_NAMES - 1], "..."])
