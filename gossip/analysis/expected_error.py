"""Expected consensus error of a method under random updates, exact if the schedule determines it.

epsilon(t) = sum_m ||w_m - mean||^2 after t steps from a consensus, with updates N(0, sigma^2) (thesis section 2.5.1).

All coordinates have the same covariance C [n, n] over the rows of the stacked state, and a step is C <- K (C + Q) K^T.
Workers are exchangeable, so C has at most nine different entries, and a step is an affine map of these entries. The map
is computed by applying the moves of the schedule to the rows and columns of C. Graphs do not treat all workers
alike, so gosgd.gossip.analysis.matrix_error computes the whole of C for them.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from fractions import Fraction
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gosgd.gossip.analysis import matrix_error
from gosgd.gossip.analysis.simulator import Clock, ConsensusSimConfig, DeliveryName, Method, simulate
from gosgd.gossip.communication_matrices import (
    Average,
    Flush,
    MixingOp,
    MixingRule,
    PeerMixing,
    Schedule,
    ServerMixing,
    SyncMixing,
    all_workers,
    as_one_rule,
    expected_matrix,
    is_sequence_of_matrices,
    matrix,
    spectral_gap,
    symmetrized,
)

_LONGEST_PERIOD = 100_000
_MOST_WORKERS = 2000
"""Largest M for which covariances, (M + 1)^2 numbers, are computed."""
_MOST_PEERS = 64
"""Largest M for which all M (M - 1) possible moves between two workers are computed."""
_DOUBLINGS = 40
_CONVERGED = 1e-9
_SIMULATED_DIMENSION = 16
_SIMULATED_REPEATS = 32
_SIMULATED_WORKERS = 256
"""Workers of all repeats together: more of them in a run average the noise as more runs do."""
_MOST_EVENTS = 12_000_000


Alternatives = Sequence[tuple[float, MixingOp]]
"""Moves with their probabilities, of which at most one is made; the probabilities may add up to less than 1."""


class Level(NamedTuple):
    """The long-run mean of the consensus error, epsilon / (D sigma^2).

    Attributes:
        value: infinite if the error grows without bound.
        sem: standard error of a simulated value, None for an exact one.
    """

    value: float
    sem: float | None


def expected(
    method: Method, workers: int, dimension: int, steps: int, clock: Clock = "round", variance: float = 1.0
) -> NDArray[np.float64] | None:
    """[steps], the expected error after each step that follows a consensus; None without an exact value.

    Args:
        workers: M.
        dimension: D.
        steps: rounds or ticks.
        clock: see gosgd.gossip.analysis.simulator.
        variance: sigma^2 of a coordinate of the updates.
    """
    schedule = method.exchanges(workers)
    if (averages := _averages(schedule)) is not None:
        found = (workers - 1) * _since_average(averages, workers, steps, clock)
    elif _known(schedule, workers, clock):
        found = Recursion(schedule, workers, clock).expected(steps)
    elif is_sequence_of_matrices(schedule) and workers <= matrix_error.MOST_WORKERS:
        found = matrix_error.expected(as_one_rule(schedule, workers), workers, steps, workers if clock == "tick" else 1)
    else:
        return None
    return dimension * variance * found


def stationary(
    method: Method, workers: int, clock: Clock = "round", delivery: DeliveryName = "instant"
) -> Level | None:
    """The long-run error, simulated if there is no exact value; None if the simulation would take too long."""
    schedule = method.exchanges(workers)
    if workers == 1:
        return Level(0.0, None)
    if is_sequence_of_matrices(schedule) and workers <= matrix_error.MOST_WORKERS and clock == "round":
        combined = as_one_rule(schedule, workers)
        level = matrix_error.stationary(combined.exchanges, workers, combined.delay)
        return None if level is None else Level(*level)
    rates = [sum(rate for rate, _ in rule.moves()) for rule in schedule]
    if not any(rates):
        return Level(math.inf, None)
    if (averages := _averages(schedule)) is not None:
        if min(rates) * _LONGEST_PERIOD < 1:
            return None
        steps = min(_LONGEST_PERIOD, _period(schedule)) * (workers if clock == "tick" else 1)
        start = max(rule.delay for rule in averages) * (workers if clock == "tick" else 1)
        ages = _since_average(averages, workers, start + steps, clock)[start:]
        return Level(float((workers - 1) * ages.mean()), None)
    if _known(schedule, workers, clock) and _period(schedule) <= _LONGEST_PERIOD:
        return Level(Recursion(schedule, workers, clock).stationary(), None)
    return _simulated(method, workers, clock, delivery, min(rates))


def _simulated(method: Method, workers: int, clock: Clock, delivery: DeliveryName, rate: float) -> Level | None:
    """The mean over the second half of a run in which the error settles; few dimensions suffice, all are alike."""
    rounds = math.ceil(max(200, 40 / rate, _settling_rounds(method, workers, rate)))
    steps = rounds * workers if clock == "tick" else rounds
    events = steps * _SIMULATED_REPEATS * (1 if clock == "tick" else workers)
    events *= max(1, math.ceil(rate))  # of which each has as many messages
    if getattr(method, "peers", None) == "adaptive":  # each message is chosen by a comparison of all workers
        events *= max(1, workers // 32)
    if events > _MOST_EVENTS:
        return None
    repeats = min(_SIMULATED_REPEATS, max(4, _SIMULATED_WORKERS // workers))  # the standard error needs several
    settings = ConsensusSimConfig(workers, _SIMULATED_DIMENSION, steps, clock, delivery, repeats=repeats)
    stride = max(1, steps // 2000) | 1
    value, sem = simulate(method, settings, range(steps // 2, steps + 1, stride)).level()
    return Level(value / _SIMULATED_DIMENSION, None if sem is None else sem / _SIMULATED_DIMENSION)


def _settling_rounds(method: Method, workers: int, rate: float) -> float:
    """Rounds that differences between distant workers take to reach their long-run size; 0 with random receivers."""
    if getattr(method, "peers", None) == "ring":  # an exchange reduces the slowest difference by about 9 / M^2
        return workers**2 / rate
    schedule = method.exchanges(workers)
    if workers <= _MOST_WORKERS and all(isinstance(rule, SyncMixing) for rule in schedule):
        return 6 / max(1e-9, spectral_gap(expected_matrix(schedule, workers)))
    return 0.0


def _period(schedule: Schedule) -> int:
    """Steps after which a schedule repeats."""
    return math.lcm(*(Fraction(rule.rate).denominator for rule in schedule if not isinstance(rule, PeerMixing)))


def _averages(schedule: Schedule) -> list[SyncMixing] | None:
    """The rules of the schedule, if all their moves are averages of all workers."""
    found = [rule for rule in schedule if isinstance(rule, SyncMixing) and isinstance(rule.move, Average)]
    return found if len(found) == len(schedule) else None


def _since_average(averages: Sequence[SyncMixing], workers: int, steps: int, clock: Clock) -> NDArray[np.float64]:
    """[steps], mean number of local steps of a worker since the start of the last average that was applied."""
    found, last = np.empty(steps), 0
    per_round = workers if clock == "tick" else 1
    for done in range(1, steps + 1):
        rounds, rest = divmod(done, per_round)
        for rule in averages:
            if rule.always or (rest == 0 and rounds > rule.delay and rule.due(rounds - 1 - rule.delay)):
                last = done - rule.delay * per_round
        found[done - 1] = (done - last) / per_round
    return found


def _known(schedule: Schedule, workers: int, clock: Clock) -> bool:
    """Whether `Recursion` is exact: the schedule determines the moves, which treat all workers alike."""

    def known(rule: MixingRule) -> bool:
        if isinstance(rule, ServerMixing):  # under `tick` the order of the workers is random
            return clock == "round" or rule.rate == 1
        if isinstance(rule, PeerMixing):
            return rule.exact and (clock == "tick" or workers <= _MOST_PEERS)
        return not callable(rule.move) and np.allclose(k := matrix([rule.move], workers), symmetrized(k))

    return 1 < workers <= _MOST_WORKERS and all(known(rule) for rule in schedule)


class Recursion:
    """Computes the expected error per dimension and variance of the updates.

    Args:
        schedule: of a method, see `_known`.
        workers: M, at least 2.
        clock: see gosgd.gossip.analysis.simulator.
    """

    def __init__(self, schedule: Schedule, workers: int, clock: Clock) -> None:
        self._schedule, self._workers, self._ticks = schedule, workers, clock == "tick"
        self._accumulates = any(isinstance(move, Flush) for rule in schedule for _, move in rule.moves())
        self._groups = _groups(workers, self._accumulates)
        self._maps: dict[tuple[bool, ...], NDArray[np.float64]] = {}
        self._consensus = np.array([*np.zeros(len(self._groups)), 1.0])

    def expected(self, steps: int) -> NDArray[np.float64]:
        """[steps], the error after each step from a consensus."""
        state, found = self._consensus, np.empty(steps)
        for step in range(steps):
            state = self._map(step) @ state
            found[step] = self._error(state)
        return found

    def stationary(self) -> float:
        """The long-run mean over a period of the schedule; infinite if the error grows without bound."""
        steps = _period(self._schedule) * (self._workers if self._ticks else 1)
        period, total = np.eye(len(self._consensus)), np.zeros(2 * [len(self._consensus)])
        for step in range(steps):
            period = self._map(step) @ period
            total += period
        level = math.inf
        for _ in range(_DOUBLINGS):
            period = period @ period
            before, level = level, self._error(total @ period @ self._consensus) / steps
            if abs(level - before) <= _CONVERGED * level:
                return level
        return math.inf

    def _error(self, state: NDArray[np.float64]) -> float:
        return float((self._workers - 1) * (state[1] - state[2]))

    def _map(self, step: int) -> NDArray[np.float64]:
        """[n + 1, n + 1], the affine map of the n different entries at a step, in homogeneous coordinates."""
        due = tuple(self._due(rule, step) for rule in self._schedule)
        if due not in self._maps:
            rules = [rule for rule, is_due in zip(self._schedule, due, strict=True) if is_due]
            made = np.eye(len(self._consensus))
            made[:-1, -1] = self._stepped(np.zeros(self._groups[0].shape), rules)
            for column, group in enumerate(self._groups):
                made[:-1, column] = self._stepped(group.astype(np.float64), rules) - made[:-1, -1]
            self._maps[due] = made
        return self._maps[due]

    def _due(self, rule: MixingRule, step: int) -> bool:
        if isinstance(rule, PeerMixing):
            return True
        if not self._ticks or isinstance(rule, ServerMixing):
            return rule.due(step)
        rounds, rest = divmod(step + 1, self._workers)
        return rest == 0 and rule.due(rounds - 1)

    def _stepped(self, covariance: NDArray[np.float64], rules: Schedule) -> NDArray[np.float64]:
        """[n], the different entries after a step: the mean over all orders of the workers."""
        active = [1] if self._ticks else all_workers(self._workers)
        for before in (True, False):
            for alternatives in [one for rule in rules if rule.before == before for one in self._moves(rule, active)]:
                covariance = _mixed(covariance, alternatives)
            if before:
                for worker in active:
                    rows = [worker, worker + self._workers] if self._accumulates else [worker]
                    covariance[np.ix_(rows, rows)] += 1.0
        return np.array([covariance[group].mean() for group in self._groups])

    def _moves(self, rule: MixingRule, active: Sequence[int]) -> list[Alternatives]:
        if isinstance(rule, SyncMixing):
            return [[(1.0, rule.move)]]
        if isinstance(rule, ServerMixing):
            return [[(1.0, rule.move(worker))] for worker in active]
        if self._ticks:  # one worker represents all
            return [rule.moves()]
        chance = float(rule.rate) / (self._workers - 1)
        return [[(chance, rule.move(worker, other)) for other in active if other != worker] for worker in active]


def _groups(workers: int, accumulates: bool) -> list[NDArray[np.bool_]]:
    """Masks of equal entries of C; the first three: w~ itself, a worker itself, two workers."""
    kind = np.repeat([0, 1, 2], [1, workers, workers * accumulates])
    worker = np.array([-1, *range(workers), *(range(workers) if accumulates else [])])
    same = worker[:, None] == worker
    masks = []
    for first, second in ((0, 0), (1, 1), (0, 1), (0, 2), (2, 2), (1, 2)):
        between = (kind[:, None] == first) & (kind == second)
        masks += [(between | between.T) & alike for alike in (same, ~same)]
    return [mask for mask in masks if mask.any()]


def _mixed(covariance: NDArray[np.float64], alternatives: Alternatives) -> NDArray[np.float64]:
    """sum_i p_i K_i C K_i^T + (1 - sum_i p_i) C; C itself may be overwritten."""
    if alternatives[0][0] == 1.0:
        return _moved(covariance, alternatives[0][1])
    total = (1.0 - sum(chance for chance, _ in alternatives)) * covariance
    for chance, move in alternatives:
        total += chance * _moved(covariance.copy(), move)
    return total


def _moved(covariance: NDArray[np.float64], move: MixingOp) -> NDArray[np.float64]:
    """K C K^T, in place."""
    move.apply(covariance)
    move.apply(covariance.T)
    return covariance
