"""Linear mixing operations, communication schedules, and their communication (mixing) matrices K.

An exchange computes W(t+1) = K(t) W(t+1/2) on the stacked state W = [w~; w_1; ...; w_M] (thesis (2.9), (2.10)). Row 0
holds the central weights w~, and rows 1 to M hold the workers' weights. Parameter-server methods also have update
accumulators in rows M + 1 to 2 M.

Each method's options define a schedule that says which mixing operations run at which steps. Mixing matrices,
communication costs, expected consensus errors and simulations are all derived from that schedule.
"""

import functools
import hashlib
from abc import ABC, abstractmethod
from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from gosgd.gossip import periods

Matrix = NDArray[np.float64]
Row = Hashable
"""Key of one weight vector in a `StackedState`: an array index or, for a mapping, the name of a worker or message."""
CENTER = 0
"""Index of the row of the stacked weights that holds the central (parameter server's) weights."""
_UNIT_SUM_TOLERANCE = 1e-6


class StackedState(Protocol):
    """The weights of all workers: an array with one weight vector [D] per row, or a mapping from rows to vectors."""

    def __getitem__(self, row: Any, /) -> Any: ...


class MixingOp(ABC):
    """A mixing operation W <- K W, where W stacks the workers' weights and K is the mixing matrix."""

    @property
    def vectors(self) -> int:
        """Number of weight vectors that this operation sends."""
        return 1

    @property
    def key(self) -> Hashable:
        """Hashable key that is the same for equal operations."""
        return repr(self)

    @property
    def entries(self) -> int:
        """Number of stored mixing coefficients, used to limit memory when a long schedule is scanned for its period."""
        return 1

    @property
    def is_identity(self) -> bool:
        """Whether the operation is known to leave all weights unchanged. The default is False."""
        return False

    @abstractmethod
    def apply(self, state: StackedState) -> None:
        """Apply the operation to the rows of `state` in place."""


@dataclass(frozen=True)
class Copy(MixingOp):
    """Overwrites the `target` row with the `source` row."""

    target: Row
    source: Row

    def apply(self, state: StackedState) -> None:
        state[self.target][...] = state[self.source]


@dataclass(frozen=True)
class Merge(MixingOp):
    """Merges a message: target <- (1 - weight) * target + weight * source (thesis alg. 4)."""

    target: Row
    source: Row
    weight: float

    def apply(self, state: StackedState) -> None:
        target = state[self.target]
        target += self.weight * (state[self.source] - target)


@dataclass(frozen=True)
class Average(MixingOp):
    """Averages the weight vectors in `rows`, and copies the mean to row `center` if given (thesis alg. 1 and 2).

    Attributes:
        weights: relative weights of the rows in the mean; equal by default.
    """

    rows: Sequence[Row]
    center: Row | None = None
    weights: Sequence[float] | None = None

    @property
    def vectors(self) -> int:
        """Total weight vectors sent in a ring all-reduce, in which each of the M workers sends 2 (M - 1) / M."""
        return 2 * (len(self.rows) - 1)

    def apply(self, state: StackedState) -> None:
        mean = np.zeros_like(state[self.rows[0]])
        for index, row in enumerate(self.rows):
            mean += state[row] if self.weights is None else self.weights[index] * state[row]
        mean /= len(self.rows) if self.weights is None else sum(self.weights)
        for row in self.rows if self.center is None else [self.center, *self.rows]:
            state[row][...] = mean


@dataclass(frozen=True)
class Elastic(MixingOp):
    """The EASGD update, which pulls each worker's weights w_m and the central weights w~ towards each other.

    It computes w_m <- w_m - alpha (w_m - w~) and w~ <- w~ + alpha sum_m (w_m - w~), both from the old values.

    Attributes:
        replicated: whether every worker keeps a replica of w~, so that an all-reduce replaces the parameter server.
    """

    rows: Sequence[Row]
    center: Row
    alpha: float
    replicated: bool = False

    @property
    def vectors(self) -> int:
        return 2 * (len(self.rows) - self.replicated)

    def apply(self, state: StackedState) -> None:
        center = state[self.center]
        displacements = [self.alpha * (state[row] - center) for row in self.rows]
        for row, displacement in zip(self.rows, displacements, strict=True):
            worker_weights = state[row]
            worker_weights -= displacement
            center += displacement


@dataclass(frozen=True)
class PushAccumulator(MixingOp):
    """A Downpour push: adds `server_lr` times the accumulator to the central weights, and zeroes the accumulator."""

    center: Row
    accumulator: Row
    server_lr: float = 1.0

    def apply(self, state: StackedState) -> None:
        center, accumulator = state[self.center], state[self.accumulator]
        center += self.server_lr * accumulator
        accumulator[...] = 0


@dataclass(frozen=True)
class DiLoCoUpdate(MixingOp):
    """Async DiLoCo: resets `sender` to the shared weights `center`, and adds `share` * its progress to all copies."""

    sender: Row
    rows: Sequence[Row]
    center: Row
    share: float

    @property
    def vectors(self) -> int:
        return len(self.rows) - 1

    def apply(self, state: StackedState) -> None:
        update = self.share * (state[self.sender] - state[self.center])
        state[self.sender][...] = state[self.center]
        for row in (self.center, *self.rows):
            target = state[row]
            target += update


@dataclass(frozen=True)
class Mix(MixingOp):
    """Multiplies the given rows by an arbitrary mixing matrix of shape [n, n]."""

    rows: Sequence[Row]
    matrix: NDArray[Any]

    @property
    def vectors(self) -> int:
        if self.all_reduce_coefficients is not None:
            return 2 * (len(self.all_reduce_coefficients) - 1)
        return len(self.messages[0])

    @functools.cached_property
    def all_reduce_coefficients(self) -> Matrix | None:
        """Each worker's coefficient if one weighted all-reduce can apply the mixing matrix, otherwise None.

        This requires that the off-diagonal entries of each column are equal and positive.
        """
        workers = len(self.rows) - 1
        if (
            workers <= 2
            or list(self.rows) != list(range(workers + 1))
            or self.uses_center
            or isinstance(self, PushSumMix)
        ):
            return None
        off_diagonals = self.matrix[1:, 1:].T[~np.eye(workers, dtype=bool)].reshape(workers, -1)
        coeffs: Matrix = off_diagonals[:, 0]
        return coeffs if coeffs.all() and np.allclose(off_diagonals, coeffs[:, None], rtol=1e-14, atol=0) else None

    @functools.cached_property
    def messages(self) -> tuple[NDArray[np.intp], NDArray[np.intp]]:
        """Receiver and source row indices of all point-to-point messages, sorted by receiver.

        Worker r receives row s if K[r, s] is nonzero. Worker 1 also stores the central weights (row 0).
        """
        rows = np.array(self.rows, int)
        owner_rows = np.maximum(rows, 1)
        targets, sources = np.nonzero(self.matrix)
        receives_row = np.zeros((owner_rows.max() + 1, owner_rows.max() + 1), bool)
        receives_row[owner_rows[targets], rows[sources]] = True
        receives_row[owner_rows, rows] = False
        receivers, source_rows = np.nonzero(receives_row)
        return receivers, source_rows

    @functools.cached_property
    def key(self) -> Hashable:
        return repr(self.rows), hashlib.sha256(np.asarray(self.matrix).tobytes()).digest()

    @property
    def entries(self) -> int:
        return len(self.rows) ** 2

    @functools.cached_property
    def is_identity(self) -> bool:
        return np.array_equal(self.matrix, np.eye(len(self.rows)))

    @classmethod
    def uniform(cls, workers: int) -> Mix:
        """Return the operation that gives every worker the mean of all."""
        matrix = np.eye(workers + 1)
        matrix[1:, 1:] = 1 / workers
        return cls(range(workers + 1), matrix)

    @functools.cached_property
    def is_uniform(self) -> bool:
        return np.allclose(self.matrix[1:, 1:], 1 / (len(self.rows) - 1), rtol=1e-9, atol=0)

    @functools.cached_property
    def preserves_mean(self) -> bool:
        """Whether mixing leaves the mean of the weights unchanged, which holds if every column sums to 1."""
        return all_close_to_one(self.matrix.sum(0))

    @property
    def uses_center(self) -> bool:
        """Whether the matrix mixes the central weights (row 0) with any worker's weights."""
        return bool(self.matrix[0, 1:].any() or self.matrix[1:, 0].any())

    def apply(self, state: StackedState) -> None:
        if isinstance(state, np.ndarray) and list(self.rows) == list(range(len(self.rows))):
            matrix = np.asarray(self.matrix, state.dtype)
            # A 3D state holds independent simulation runs on axis 1. Mix them one by one to stay within the CPU cache.
            for repeat_state in state.swapaxes(0, 1) if state.ndim == 3 else [state]:
                repeat_state[: len(matrix)] = matrix @ repeat_state[: len(matrix)]
            return
        mixed_rows = {
            target: sum(float(k) * state[row] for row, k in zip(self.rows, coefficients, strict=True) if k)
            for target, coefficients, identity_row in zip(self.rows, self.matrix, np.eye(len(self.rows)), strict=True)
            if not np.array_equal(coefficients, identity_row)
        }
        for target, value in mixed_rows.items():
            state[target][...] = value


class PushSumMix(Mix):
    """A column-stochastic push-sum matrix. `PushSumWeights` converts it to a row-stochastic mixing matrix."""


@dataclass(frozen=True)
class MixingRule(ABC):
    """One entry of a communication schedule: a mixing operation and how often it runs.

    With rate r, an exchange runs at the zero-based step t iff floor((t + 1) r) > floor(t r). A rate of 1 / n means
    every n-th step.

    Attributes:
        event: label that `gosgd explain` prints for this rule's first mixing matrix.
        move: the mixing operation, or a function that returns it.
        rate: exchanges per worker and local step.
        before: whether to mix the weights from before the optimizer step instead of the updated weights.
        offset: shifts all exchanges this many steps earlier.
    """

    event: str
    move: Any
    rate: Fraction | float = Fraction(1)
    before: bool = False
    offset: int = 0

    def due(self, step: int) -> bool:
        """Return whether an exchange is scheduled at `step`."""
        numerator, denominator = self.rate.as_integer_ratio()
        step += self.offset
        return (step + 1) * numerator // denominator > step * numerator // denominator

    def next_due(self, step: int) -> int:
        """Return the first step at or after `step` that has an exchange. The rate must be positive."""
        numerator, denominator = self.rate.as_integer_ratio()
        next_exchange_number = (step + self.offset) * numerator // denominator + 1
        return -(-next_exchange_number * denominator // numerator) - 1 - self.offset

    @abstractmethod
    def moves(self) -> list[tuple[float, MixingOp]]:
        """Return (frequency per step, mixing operation) pairs. For asynchronous rules, one worker represents all."""


@dataclass(frozen=True)
class SyncMixing(MixingRule):
    """A synchronous exchange: all workers apply one mixing operation together.

    Attributes:
        move: the mixing operation, or a function that maps a step to an operation or None.
        always: whether the workers' weights are always equal, because gradients are averaged instead of weights.
        period: the period in steps, if `move` is a function. By default it is detected automatically.
        delay: steps between snapshotting the weights and applying the mixed result, as with `exchange.overlap_steps`.
        blocks: number of parts of the weights that are exchanged at different steps, as with `exchange.blocks`.
    """

    always: bool = False
    period: int | None = None
    delay: int = 0
    blocks: int = 1

    def at(self, step: int) -> MixingOp | None:
        """Return the mixing operation at a zero-based step, or None if there is no exchange."""
        if not self.due(step):
            return None
        op: MixingOp | None = self.move(step) if callable(self.move) else self.move
        return op

    def moves(self) -> list[tuple[float, MixingOp]]:
        if not callable(self.move):
            return [(float(self.rate), self.move)]
        return [(1 / self.exchanges.steps, op) for op in self.exchanges.moves]

    @functools.cached_property
    def exchanges(self) -> periods.ExchangeSequence[Any]:
        """The mixing operations in one period of the schedule, or in its first steps if no period is detected."""
        return self.search(periods.MAX_MIXING_OPS)

    def search(self, most_moves: int) -> periods.ExchangeSequence[Any]:
        """Detect the schedule's period, inspecting at most the given number of mixing operations."""
        if self.period is not None:
            return periods.exchanges_in_period(self.at, self._due_steps(), self.period)
        return periods.detect_period(self.at, self._due_steps(), most_moves)

    def _due_steps(self) -> Iterator[int]:
        step = -1
        while self.rate:
            step = self.next_due(step + 1)
            yield step


@dataclass(frozen=True)
class ServerMixing(MixingRule):
    """Each worker exchanges asynchronously with the parameter server.

    Attributes:
        move: maps the worker's row index to a mixing operation.
    """

    def moves(self) -> list[tuple[float, MixingOp]]:
        return [(float(self.rate), self.move(1))]


@dataclass(frozen=True)
class PeerMixing(MixingRule):
    """Each worker exchanges with a random other worker, with probability `rate` after each local step.

    Attributes:
        move: maps the row indices of the worker and its peer to a mixing operation.
        exact: False if the real method's mixing coefficients also depend on state, such as push-sum weights.
    """

    exact: bool = True

    def moves(self) -> list[tuple[float, MixingOp]]:
        return [(float(self.rate), self.move(1, 2))]


Schedule = Sequence[MixingRule]


def worker_rows(workers: int) -> range:
    """Return the row indices of all workers. Row 0 is reserved for the central weights."""
    return range(1, workers + 1)


def matrix(moves: Iterable[MixingOp], workers: int) -> Matrix:
    """Return the single mixing matrix [workers + 1, workers + 1] that equals applying the operations in order.

    Downpour workers are assumed to have no unsent updates.
    """
    state = np.eye(2 * workers + 1, workers + 1)
    for op in moves:
        op.apply(state)
    return state[: workers + 1]


def matrix_at(schedule: Schedule, step: int, workers: int) -> Matrix | None:
    """Return the mixing matrix [M + 1, M + 1] of a synchronous schedule at a step, or None if there is no exchange."""
    ops = []
    for rule in schedule:
        if not isinstance(rule, SyncMixing) or rule.before:
            raise TypeError(
                f"cannot compute a mixing matrix: got {rule} in the schedule, expected a synchronous exchange of all"
                " workers after the optimizer step"
            )
        ops.append(rule.at(step))
    active_ops = [op for op in ops if op is not None]
    return matrix(active_ops, workers) if active_ops else None


def combine_rules(schedule: Schedule, workers: int) -> SyncMixing:
    """Combine synchronous mixing rules into one, whose matrix at each step is the product of their matrices."""
    rows = range(workers + 1)
    only_rule = schedule[0] if len(schedule) == 1 else None
    if not isinstance(only_rule, SyncMixing) or only_rule.before:

        def combined_op(step: int) -> Mix | None:
            step_matrix = matrix_at(schedule, step, workers)
            return None if step_matrix is None else Mix(rows, step_matrix)

        return SyncMixing("the first exchange", combined_op)

    def full_size_op(step: int) -> Mix | None:
        op = only_rule.at(step)
        if op is None or (isinstance(op, Mix) and isinstance(op.rows, range) and op.rows == rows):
            return op
        return Mix(rows, matrix([op], workers))

    return replace(only_rule, move=full_size_op)


def is_sequence_of_matrices(schedule: Schedule) -> bool:
    """Return whether the schedule has step-dependent matrices, all applied synchronously after the optimizer step."""
    is_synchronous = all(isinstance(rule, SyncMixing) and not rule.before and not rule.always for rule in schedule)
    return is_synchronous and any(callable(rule.move) for rule in schedule)


def all_close_to_one(sums: NDArray[Any]) -> bool:
    return bool(np.abs(sums - 1).max() <= _UNIT_SUM_TOLERANCE)


def first_exchange(schedule: Schedule, workers: int) -> tuple[str, Matrix]:
    """Return the description and the mixing matrix [M + 1, M + 1] of the schedule's first exchange."""
    for rule in schedule:
        for _, op in rule.moves():
            return rule.event, matrix([op], workers)
    return "no exchange", np.eye(workers + 1)


def expected_matrix(schedule: Schedule, workers: int) -> Matrix:
    """Return the expected mixing matrix E[K] for one step of every worker, averaged over random choices and steps."""
    identity = product = np.eye(workers + 1)
    for rule in schedule:
        weighted_deltas = (rate * (matrix([op], workers) - identity) for rate, op in rule.moves())
        step_matrix = sum(weighted_deltas, start=identity)
        if not isinstance(rule, SyncMixing):  # approximate a round of M workers as M steps of random workers
            step_matrix = np.linalg.matrix_power(average_over_permutations(step_matrix), workers)
        product = step_matrix @ product
    return product


def average_over_permutations(matrix: Matrix) -> Matrix:
    """Average a mixing matrix [M + 1, M + 1] over all permutations of the workers."""
    workers = len(matrix) - 1
    diagonal_sum, total = matrix[1:, 1:].trace(), matrix[1:, 1:].sum()
    mean = np.full_like(matrix, (total - diagonal_sum) / max(1, workers * (workers - 1)))
    np.fill_diagonal(mean, diagonal_sum / workers)
    mean[0, 1:], mean[1:, 0], mean[0, 0] = matrix[0, 1:].mean(), matrix[1:, 0].mean(), matrix[0, 0]
    return mean


def messages(schedule: Schedule, workers: int) -> float:
    """Mean number of weight vectors that a worker sends, or receives from a server, per local step."""
    vectors_per_worker = 0.0
    for rule in schedule:
        vectors_per_step = sum(rate * op.vectors for rate, op in rule.moves())
        vectors_per_worker += vectors_per_step / workers if isinstance(rule, SyncMixing) else vectors_per_step
    return vectors_per_worker


def spectral_gap(matrix: Matrix) -> float:
    """Return the spectral gap 1 - |lambda_2| of a row-stochastic matrix [M + 1, M + 1].

    The gap is 0 for the identity and 1 for an exact average. The central weights are ignored if no worker reads them.
    """
    relevant_matrix = matrix if matrix[1:, 0].any() else matrix[1:, 1:]
    eigenvalue_magnitudes = np.sort(np.abs(np.linalg.eigvals(relevant_matrix)))[::-1]
    return max(0.0, round(float(1.0 - eigenvalue_magnitudes[1]), 13)) if len(eigenvalue_magnitudes) > 1 else 1.0
