"""Linear moves of weights, schedules of moves, and their communication matrices K.

W(t+1) = K(t) W(t+1/2) with the stacked state W = [w~; w_1; ...; w_M] (thesis (2.9), (2.10)): row 0 is the central
variable w~, rows 1 to M are the workers. Methods with a server also have accumulators of updates, rows M + 1 to 2 M.

The options of each exchange method define its schedule: which moves are made, and when. Matrices, costs, expected
errors and simulations are derived from the schedule.
"""

from __future__ import annotations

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
"""Index of a row of the stacked state; a replay uses the names of workers and messages instead."""
CENTER = 0
"""Row of the central variable w~."""
_TOLERANCE = 1e-6


class StackedState(Protocol):
    """The stacked state: an array with one vector [D] per row, or a mapping from rows to vectors."""

    def __getitem__(self, row: Any, /) -> Any: ...


class MixingOp(ABC):
    """A linear map W <- K W."""

    @property
    def vectors(self) -> int:
        """Weight vectors that are sent for this move."""
        return 1

    @property
    def key(self) -> Hashable:
        """A value that equal moves share."""
        return repr(self)

    @property
    def entries(self) -> int:
        """Number of stored coefficients."""
        return 1

    @property
    def is_identity(self) -> bool:
        """Whether the move is known to change nothing."""
        return False

    @abstractmethod
    def apply(self, state: StackedState) -> None:
        """Change the rows in place."""


@dataclass(frozen=True)
class Copy(MixingOp):
    """target <- source."""

    target: Row
    source: Row

    def apply(self, state: StackedState) -> None:
        state[self.target][...] = state[self.source]


@dataclass(frozen=True)
class Merge(MixingOp):
    """target <- (1 - a) target + a source, the merge of a message with weight a (thesis alg. 4)."""

    target: Row
    source: Row
    weight: float

    def apply(self, state: StackedState) -> None:
        target = state[self.target]
        target += self.weight * (state[self.source] - target)


@dataclass(frozen=True)
class Average(MixingOp):
    """All `rows`, and `center` if it is given, <- the mean of `rows` (thesis alg. 1 and 2).

    Attributes:
        weights: relative weights of the rows in the mean; equal by default.
    """

    rows: Sequence[Row]
    center: Row | None = None
    weights: Sequence[float] | None = None

    @property
    def vectors(self) -> int:
        """A ring all-reduce sends 2 (M - 1) / M vectors per worker."""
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
    """w_m <- w_m - alpha (w_m - w~) and w~ <- w~ + alpha sum_m (w_m - w~), both from the old values (EASGD).

    Attributes:
        replicated: whether every worker keeps a replica of w~, so that an all-reduce replaces the server.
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
        forces = [self.alpha * (state[row] - center) for row in self.rows]
        for row, force in zip(self.rows, forces, strict=True):
            worker = state[row]
            worker -= force
            center += force


@dataclass(frozen=True)
class Flush(MixingOp):
    """w~ <- w~ + accumulator, accumulator <- 0, a push of downpour (Dean et al. 2012)."""

    center: Row
    accumulator: Row

    def apply(self, state: StackedState) -> None:
        center, accumulator = state[self.center], state[self.accumulator]
        center += accumulator
        accumulator[...] = 0


@dataclass(frozen=True)
class ShareUpdate(MixingOp):
    """d = sender - w~ and sender <- w~; then w~ and all `rows` += share d. This is a packet of async_diloco."""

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
    """rows <- K rows for any matrix K [n, n]."""

    rows: Sequence[Row]
    matrix: NDArray[Any]

    @property
    def vectors(self) -> int:
        if self.all_reduce_shares is not None:
            return 2 * (len(self.all_reduce_shares) - 1)
        return len(self.messages[0])

    @functools.cached_property
    def all_reduce_shares(self) -> Matrix | None:
        """The shares c [M] if K[r, s] = c[s] > 0 for all workers r != s, so that an all-reduce replaces `messages`."""
        workers = len(self.rows) - 1
        if workers <= 2 or list(self.rows) != list(range(workers + 1)) or self.uses_center or isinstance(self, Push):
            return None
        columns = self.matrix[1:, 1:].T[~np.eye(workers, dtype=bool)].reshape(workers, -1)
        shares: Matrix = columns[:, 0]
        return shares if shares.all() and np.allclose(columns, shares[:, None], rtol=1e-14, atol=0) else None

    @functools.cached_property
    def messages(self) -> tuple[NDArray[np.intp], NDArray[np.intp]]:
        """The reading worker and the source of each message, as rows in ascending order.

        Each worker receives the rows with a coefficient in its row of K. Worker 1 also stores w~.
        """
        rows = np.array(self.rows, int)
        keepers = np.maximum(rows, 1)
        targets, sources = np.nonzero(self.matrix)
        needs = np.zeros((keepers.max() + 1, keepers.max() + 1), bool)
        needs[keepers[targets], rows[sources]] = True
        needs[keepers, rows] = False
        readers, read = np.nonzero(needs)
        return readers, read

    @functools.cached_property
    def key(self) -> Hashable:
        return repr(self.rows), hashlib.sha256(np.asarray(self.matrix).tobytes()).digest()

    @property
    def entries(self) -> int:
        return len(self.rows) ** 2

    @functools.cached_property
    def is_identity(self) -> bool:
        return np.array_equal(self.matrix, np.eye(len(self.rows)))

    @functools.cached_property
    def preserves_mean(self) -> bool:
        """Whether the columns sum to 1."""
        return are_ones(self.matrix.sum(0))

    @property
    def uses_center(self) -> bool:
        """Whether the first row, which is w~ in a move of all rows, reads or is read."""
        return bool(self.matrix[0, 1:].any() or self.matrix[1:, 0].any())

    def apply(self, state: StackedState) -> None:
        if isinstance(state, np.ndarray) and list(self.rows) == list(range(len(self.rows))):
            matrix = np.asarray(self.matrix, state.dtype)
            # A simulation has the shape [rows, repeats, D]. One product for each repeat stays in the cache.
            for block in state.swapaxes(0, 1) if state.ndim == 3 else [state]:
                block[: len(matrix)] = matrix @ block[: len(matrix)]
            return
        mixed = {
            target: sum(float(k) * state[row] for row, k in zip(self.rows, coefficients, strict=True) if k)
            for target, coefficients, unit in zip(self.rows, self.matrix, np.eye(len(self.rows)), strict=True)
            if not np.array_equal(coefficients, unit)
        }
        for target, value in mixed.items():
            state[target][...] = value


class Push(Mix):
    """A column-stochastic matrix P. `gosgd.gossip.schedules.push_sum.Masses` turns it into a move of the weights."""


@dataclass(frozen=True)
class MixingRule(ABC):
    """One kind of exchange in a communication schedule: a linear update of the weights (a move) and its rate.

    With a rate r there is an exchange at step t, counted from 0, iff floor((t + 1) r) > floor(t r). A rate of 1 / n
    means every n-th step.

    Attributes:
        event: description of the first such exchange in `gosgd explain`.
        move: the move, or a function that returns it.
        rate: exchanges of a worker per local step.
        before: whether the move uses the weights before the local step instead of those after it.
        offset: steps by which all exchanges are earlier.
    """

    event: str
    move: Any
    rate: Fraction | float = Fraction(1)
    before: bool = False
    offset: int = 0

    def due(self, step: int) -> bool:
        """Whether there is an exchange at a step."""
        numerator, denominator = self.rate.as_integer_ratio()
        step += self.offset
        return (step + 1) * numerator // denominator > step * numerator // denominator

    def next_due(self, step: int) -> int:
        """The first step with an exchange from `step` on, for a rate above 0."""
        numerator, denominator = self.rate.as_integer_ratio()
        count = (step + self.offset) * numerator // denominator + 1
        return -(-count * denominator // numerator) - 1 - self.offset

    @abstractmethod
    def moves(self) -> list[tuple[float, MixingOp]]:
        """Moves with their frequency per step: of all workers, or of worker 1 as an example."""


@dataclass(frozen=True)
class SyncMixing(MixingRule):
    """A synchronous exchange: all workers apply one mixing step together.

    Attributes:
        move: the move, or a function of the step that returns a move or None.
        always: whether the workers are equal at all times, because gradients are averaged instead of weights.
        period: the steps after which a function returns the same moves again. By default it is searched for.
        delay: the steps after which the move of a snapshot is applied, as with `exchange.overlap_steps`.
    """

    always: bool = False
    period: int | None = None
    delay: int = 0

    def at(self, step: int) -> MixingOp | None:
        """The move at a step, counted from 0."""
        if not self.due(step):
            return None
        found: MixingOp | None = self.move(step) if callable(self.move) else self.move
        return found

    def moves(self) -> list[tuple[float, MixingOp]]:
        if not callable(self.move):
            return [(float(self.rate), self.move)]
        return [(1 / self.exchanges.steps, move) for move in self.exchanges.moves]

    @functools.cached_property
    def exchanges(self) -> periods.Exchanges[Any]:
        """The moves of one period, or of the first steps if no period is found."""
        return self.search(periods.MOST_MOVES)

    def search(self, most_moves: int) -> periods.Exchanges[Any]:
        """Return `exchanges`, inspecting at most the given number of moves."""
        if self.period is not None:
            return periods.of_known_period(self.at, self._due_steps(), self.period)
        return periods.search(self.at, self._due_steps(), most_moves)

    def _due_steps(self) -> Iterator[int]:
        step = -1
        while self.rate:
            step = self.next_due(step + 1)
            yield step


@dataclass(frozen=True)
class ServerMixing(MixingRule):
    """Each worker exchanges with the central variable, at its own pace.

    Attributes:
        move: function of the worker's row.
    """

    def moves(self) -> list[tuple[float, MixingOp]]:
        return [(float(self.rate), self.move(1))]


@dataclass(frozen=True)
class PeerMixing(MixingRule):
    """Each worker exchanges with a random other worker, with probability `rate` after each local step.

    Attributes:
        move: function of the worker's row and the other worker's.
        exact: False if the weights of the live method also depend on a state, such as masses.
    """

    exact: bool = True

    def moves(self) -> list[tuple[float, MixingOp]]:
        return [(float(self.rate), self.move(1, 2))]


Schedule = Sequence[MixingRule]


def all_workers(workers: int) -> range:
    """Rows 1 to M."""
    return range(1, workers + 1)


def matrix(moves: Iterable[MixingOp], workers: int) -> Matrix:
    """K [M + 1, M + 1] of successive moves, the product of their matrices with the last one on the left.

    Accumulators are assumed to be empty.
    """
    state = np.eye(2 * workers + 1, workers + 1)
    for move in moves:
        move.apply(state)
    return state[: workers + 1]


def matrix_at(schedule: Schedule, step: int, workers: int) -> Matrix | None:
    """K [M + 1, M + 1] after a step, counted from 0, of a schedule whose moves all workers make together."""
    moves = []
    for rule in schedule:
        if not isinstance(rule, SyncMixing) or rule.before:
            raise TypeError(
                f"cannot compute a mixing matrix: got {rule} in the schedule, expected a synchronous exchange of all"
                " workers after the optimizer step"
            )
        moves.append(rule.at(step))
    made = [move for move in moves if move is not None]
    return matrix(made, workers) if made else None


def as_one_rule(schedule: Schedule, workers: int) -> SyncMixing:
    """Return a rule that makes the moves of a step as one `Mix` of all rows; see `matrix_at`."""
    rows = range(workers + 1)
    first = schedule[0] if len(schedule) == 1 else None
    if not isinstance(first, SyncMixing) or first.before:

        def product(step: int) -> Mix | None:
            found = matrix_at(schedule, step, workers)
            return None if found is None else Mix(rows, found)

        return SyncMixing("the first exchange", product)

    def whole(step: int) -> Mix | None:
        move = first.at(step)
        if move is None or (isinstance(move, Mix) and isinstance(move.rows, range) and move.rows == rows):
            return move
        return Mix(rows, matrix([move], workers))

    return replace(first, move=whole)


def is_sequence_of_matrices(schedule: Schedule) -> bool:
    """Return whether all workers make all moves together after their step, and some move is a function of the step."""
    together = all(isinstance(rule, SyncMixing) and not rule.before and not rule.always for rule in schedule)
    return together and any(callable(rule.move) for rule in schedule)


def are_ones(sums: NDArray[Any]) -> bool:
    """Return whether the sums of rows or columns are 1, up to the rounding of float32."""
    return bool(np.abs(sums - 1).max() <= _TOLERANCE)


def first_exchange(schedule: Schedule, workers: int) -> tuple[str, Matrix]:
    """The description of the first exchange of a schedule, and its K [M + 1, M + 1]."""
    for rule in schedule:
        for _, move in rule.moves():
            return rule.event, matrix([move], workers)
    return "no exchange", np.eye(workers + 1)


def expected_matrix(schedule: Schedule, workers: int) -> Matrix:
    """E K [M + 1, M + 1] of one step of every worker, the mean over random choices and steps of the schedule."""
    identity = total = np.eye(workers + 1)
    for rule in schedule:
        changes = (rate * (matrix([move], workers) - identity) for rate, move in rule.moves())
        step = sum(changes, start=identity)
        if not isinstance(rule, SyncMixing):  # M steps of random workers
            step = np.linalg.matrix_power(symmetrized(step), workers)
        total = step @ total
    return total


def symmetrized(matrix: Matrix) -> Matrix:
    """The mean of a matrix [M + 1, M + 1] over all orders of the workers."""
    workers = len(matrix) - 1
    own, block = matrix[1:, 1:].trace(), matrix[1:, 1:].sum()
    mean = np.full_like(matrix, (block - own) / max(1, workers * (workers - 1)))
    np.fill_diagonal(mean, own / workers)
    mean[0, 1:], mean[1:, 0], mean[0, 0] = matrix[0, 1:].mean(), matrix[1:, 0].mean(), matrix[0, 0]
    return mean


def messages(schedule: Schedule, workers: int) -> float:
    """Mean number of weight vectors that a worker sends, or receives from a server, per local step."""
    total = 0.0
    for rule in schedule:
        sent = sum(rate * move.vectors for rate, move in rule.moves())
        total += sent / workers if isinstance(rule, SyncMixing) else sent
    return total


def spectral_gap(matrix: Matrix) -> float:
    """1 - |lambda_2| of a matrix [M + 1, M + 1] with row sums of 1.

    It is 0 for the identity and 1 if one application makes all workers equal. w~ is ignored if no worker reads it.
    """
    block = matrix if matrix[1:, 0].any() else matrix[1:, 1:]
    moduli = np.sort(np.abs(np.linalg.eigvals(block)))[::-1]
    return max(0.0, round(float(1.0 - moduli[1]), 13)) if len(moduli) > 1 else 1.0
