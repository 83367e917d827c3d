"""Expected consensus error of an exchange method under random updates, computed exactly where possible.

The error is sum_m ||w_m - mean||^2, starting from equal weights, with N(0, sigma^2) updates (thesis section 2.5.1).

All coordinates have the same covariance C between the rows of the stacked weights. A step computes C <- K (C + Q) K^T,
where K is the mixing matrix and Q the covariance of the updates. If the method treats all workers alike, C has at most
nine distinct entries and a step is an affine map of them. General graphs lack this symmetry, so
gosgd.gossip.analysis.matrix_error tracks the full covariance matrix instead.
"""

import math
from collections.abc import Sequence
from fractions import Fraction
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gosgd.gossip.analysis import matrix_error
from gosgd.gossip.analysis.simulator import Clock, ConsensusSimConfig, DeliveryMode, Method, simulate
from gosgd.gossip.communication_matrices import (
    Average,
    MixingOp,
    MixingRule,
    PeerMixing,
    PushAccumulator,
    Schedule,
    ServerMixing,
    SyncMixing,
    average_over_permutations,
    combine_rules,
    expected_matrix,
    is_sequence_of_matrices,
    matrix,
    spectral_gap,
    worker_rows,
)
from gosgd.gossip.schedules.streaming import block_rules

_MAX_PERIOD_STEPS = 100_000
_MAX_COVARIANCE_WORKERS = 2000
_MAX_PAIRWISE_WORKERS = 64
"""Maximum number of workers for which the exact computation enumerates every (sender, receiver) pair."""
_MAX_MATRIX_SQUARINGS = 40
_CONVERGENCE_RTOL = 1e-9
_SIMULATED_NUMEL = 16
_SIMULATED_REPEATS = 32
_TOTAL_SIMULATED_WORKERS = 256
"""Target for workers * independent runs. Larger jobs need fewer runs, as averaging over workers also reduces noise."""
_MAX_SIMULATED_EVENTS = 12_000_000


OpDistribution = Sequence[tuple[float, MixingOp]]
"""Mutually exclusive mixing operations with their probabilities, which may sum to less than 1."""


class SteadyStateError(NamedTuple):
    """The steady-state consensus error, divided by the parameter count and the update variance.

    Attributes:
        value: infinite if the error grows without bound.
        sem: standard error of the mean if the value was simulated, or None if it is exact.
    """

    value: float
    sem: float | None


def expected_error_curve(
    method: Method, workers: int, dimension: int, steps: int, clock: Clock = "round", variance: float = 1.0
) -> NDArray[np.float64] | None:
    """Return the expected consensus error after each step, or None if it cannot be computed exactly.

    The workers start from equal weights. `variance` is the per-coordinate variance of the updates. A step updates all
    workers if `clock` is "round", and one random worker if it is "tick".
    """
    schedule = method.exchanges(workers)
    block_schedules: list[tuple[slice, Schedule]] = [(slice(0, dimension), schedule)]
    if len(schedule) == 1 and isinstance(schedule[0], SyncMixing):
        block_schedules = [(block, [rule]) for block, rule in block_rules(schedule[0], dimension)]
    total = np.zeros(steps)
    for block, block_schedule in block_schedules:
        if (errors := _error_curve_of_coordinate(block_schedule, workers, steps, clock)) is None:
            return None
        total += (block.stop - block.start) * variance * errors
    return total


def _error_curve_of_coordinate(
    schedule: Schedule, workers: int, steps: int, clock: Clock
) -> NDArray[np.float64] | None:
    if (averaging_rules := _averaging_rules(schedule)) is not None:
        errors = (workers - 1) * _steps_since_average(averaging_rules, workers, steps, clock)
    elif _has_exact_recursion(schedule, workers, clock):
        errors = CovarianceRecursion(schedule, workers, clock).expected(steps)
    elif is_sequence_of_matrices(schedule) and workers <= matrix_error.MAX_WORKERS:
        errors = matrix_error.expected_error_curve(
            combine_rules(schedule, workers), workers, steps, workers if clock == "tick" else 1
        )
    else:
        return None
    return errors


def steady_state_error(
    method: Method, workers: int, clock: Clock = "round", delivery: DeliveryMode = "instant"
) -> SteadyStateError | None:
    """Return the steady-state consensus error, or None if it has no exact value and is too slow to simulate.

    Streaming only shifts each block's error in time, so it does not change this mean.
    """
    schedule = method.exchanges(workers)
    if workers == 1:
        return SteadyStateError(0.0, None)
    if is_sequence_of_matrices(schedule) and workers <= matrix_error.MAX_WORKERS and clock == "round":
        combined_rule = combine_rules(schedule, workers)
        steady_error = matrix_error.steady_state_error(combined_rule.exchanges, workers, combined_rule.delay)
        return None if steady_error is None else SteadyStateError(*steady_error)
    rates = [sum(rate for rate, _ in rule.moves()) for rule in schedule]
    if not any(rates):
        return SteadyStateError(math.inf, None)
    if (averaging_rules := _averaging_rules(schedule)) is not None:
        if min(rates) * _MAX_PERIOD_STEPS < 1:
            return None
        steps = min(_MAX_PERIOD_STEPS, _period_steps(schedule)) * (workers if clock == "tick" else 1)
        start = max(rule.delay for rule in averaging_rules) * (workers if clock == "tick" else 1)
        steps_since_average = _steps_since_average(averaging_rules, workers, start + steps, clock)[start:]
        return SteadyStateError(float((workers - 1) * steps_since_average.mean()), None)
    if _has_exact_recursion(schedule, workers, clock) and _period_steps(schedule) <= _MAX_PERIOD_STEPS:
        return SteadyStateError(CovarianceRecursion(schedule, workers, clock).stationary(), None)
    return _simulate_steady_state(method, workers, clock, delivery, min(rates))


def _simulate_steady_state(
    method: Method, workers: int, clock: Clock, delivery: DeliveryMode, rate: float
) -> SteadyStateError | None:
    """Estimate the steady-state error by simulating a small model and averaging over the second half of the steps."""
    rounds = math.ceil(max(200, 40 / rate, _burn_in_rounds(method, workers, rate)))
    steps = rounds * workers if clock == "tick" else rounds
    num_events = steps * _SIMULATED_REPEATS * (1 if clock == "tick" else workers)
    num_events *= max(1, math.ceil(rate))  # a rate above 1 sends several messages per step
    if getattr(method, "peers", None) == "adaptive":  # adaptive peer selection scans all workers per message
        num_events *= max(1, workers // 32)
    if num_events > _MAX_SIMULATED_EVENTS:
        return None
    repeats = min(_SIMULATED_REPEATS, max(4, _TOTAL_SIMULATED_WORKERS // workers))  # at least 4 for the standard error
    settings = ConsensusSimConfig(workers, _SIMULATED_NUMEL, steps, clock, delivery, repeats=repeats)
    stride = max(1, steps // 2000) | 1
    value, sem = simulate(method, settings, range(steps // 2, steps + 1, stride)).level()
    return SteadyStateError(value / _SIMULATED_NUMEL, None if sem is None else sem / _SIMULATED_NUMEL)


def _burn_in_rounds(method: Method, workers: int, rate: float) -> float:
    """Estimate the steps per worker until the consensus error levels off, or return 0 if no estimate is available."""
    if getattr(method, "peers", None) == "ring":  # gossip on a ring needs O(workers^2) exchanges to converge
        return workers**2 / rate
    schedule = method.exchanges(workers)
    if workers <= _MAX_COVARIANCE_WORKERS and all(isinstance(rule, SyncMixing) for rule in schedule):
        return 6 / max(1e-9, spectral_gap(expected_matrix(schedule, workers)))
    return 0.0


def _period_steps(schedule: Schedule) -> int:
    return math.lcm(*(Fraction(rule.rate).denominator for rule in schedule if not isinstance(rule, PeerMixing)))


def _averaging_rules(schedule: Schedule) -> list[SyncMixing] | None:
    """Return the schedule's rules if all of them are global averages, otherwise None."""
    averages = [rule for rule in schedule if isinstance(rule, SyncMixing) and isinstance(rule.move, Average)]
    return averages if len(averages) == len(schedule) else None


def _steps_since_average(averages: Sequence[SyncMixing], workers: int, steps: int, clock: Clock) -> NDArray[np.float64]:
    """Return, for each simulation step, how many local updates per worker have not been globally averaged yet."""
    steps_since_average, last_average_step = np.empty(steps), 0
    steps_per_round = workers if clock == "tick" else 1
    for steps_done in range(1, steps + 1):
        rounds, remainder = divmod(steps_done, steps_per_round)
        for rule in averages:
            if rule.always or (remainder == 0 and rounds > rule.delay and rule.due(rounds - 1 - rule.delay)):
                last_average_step = steps_done - rule.delay * steps_per_round
        steps_since_average[steps_done - 1] = (steps_done - last_average_step) / steps_per_round
    return steps_since_average


def _has_exact_recursion(schedule: Schedule, workers: int, clock: Clock) -> bool:
    """Return whether `CovarianceRecursion` applies: mixing must be stateless and treat all workers alike."""

    def is_exact(rule: MixingRule) -> bool:
        if isinstance(rule, ServerMixing):  # on the `tick` clock workers step at random, so only rate 1 is predictable
            return clock == "round" or rule.rate == 1
        if isinstance(rule, PeerMixing):
            return rule.exact and (clock == "tick" or workers <= _MAX_PAIRWISE_WORKERS)
        return not callable(rule.move) and np.allclose(k := matrix([rule.move], workers), average_over_permutations(k))

    return 1 < workers <= _MAX_COVARIANCE_WORKERS and all(is_exact(rule) for rule in schedule)


class CovarianceRecursion:
    """Propagates the weight covariance to get the expected consensus error per coordinate, for unit update variance.

    Requires at least two workers and a schedule for which `_has_exact_recursion` is true.
    """

    def __init__(self, schedule: Schedule, workers: int, clock: Clock) -> None:
        self._schedule, self._workers, self._uses_tick_clock = schedule, workers, clock == "tick"
        self._has_accumulators = any(isinstance(op, PushAccumulator) for rule in schedule for _, op in rule.moves())
        self._groups = _symmetry_masks(workers, self._has_accumulators)
        self._step_map_cache: dict[tuple[bool, ...], NDArray[np.float64]] = {}
        self._consensus = np.array([*np.zeros(len(self._groups)), 1.0])  # initial state: equal weights, zero covariance

    def expected(self, steps: int) -> NDArray[np.float64]:
        """Return the expected consensus error after each step, starting from equal weights."""
        state, errors = self._consensus, np.empty(steps)
        for step in range(steps):
            state = self._step_map(step) @ state
            errors[step] = self._consensus_error(state)
        return errors

    def stationary(self) -> float:
        """Return the steady-state error averaged over one period, or infinity if it grows without bound."""
        steps = _period_steps(self._schedule) * (self._workers if self._uses_tick_clock else 1)
        period_map, sum_of_maps = np.eye(len(self._consensus)), np.zeros(2 * [len(self._consensus)])
        for step in range(steps):
            period_map = self._step_map(step) @ period_map
            sum_of_maps += period_map
        steady_error = math.inf
        for _ in range(_MAX_MATRIX_SQUARINGS):
            period_map = period_map @ period_map
            previous_error, steady_error = (
                steady_error,
                self._consensus_error(sum_of_maps @ period_map @ self._consensus) / steps,
            )
            if abs(steady_error - previous_error) <= _CONVERGENCE_RTOL * steady_error:
                return steady_error
        return math.inf

    def _consensus_error(self, state: NDArray[np.float64]) -> float:
        return float((self._workers - 1) * (state[1] - state[2]))

    def _step_map(self, step: int) -> NDArray[np.float64]:
        """Return one step's affine map of the distinct covariance entries, as a matrix in homogeneous coordinates."""
        due_flags = tuple(self._is_rule_due(rule, step) for rule in self._schedule)
        if due_flags not in self._step_map_cache:
            rules = [rule for rule, is_due in zip(self._schedule, due_flags, strict=True) if is_due]
            affine_map = np.eye(len(self._consensus))
            affine_map[:-1, -1] = self._step_covariance(np.zeros(self._groups[0].shape), rules)
            for column, mask in enumerate(self._groups):
                affine_map[:-1, column] = self._step_covariance(mask.astype(np.float64), rules) - affine_map[:-1, -1]
            self._step_map_cache[due_flags] = affine_map
        return self._step_map_cache[due_flags]

    def _is_rule_due(self, rule: MixingRule, step: int) -> bool:
        if isinstance(rule, PeerMixing):
            return True
        if not self._uses_tick_clock or isinstance(rule, ServerMixing):
            return rule.due(step)
        rounds, remainder = divmod(step + 1, self._workers)
        return remainder == 0 and rule.due(rounds - 1)

    def _step_covariance(self, covariance: NDArray[np.float64], rules: Schedule) -> NDArray[np.float64]:
        """Advance the covariance by one step, and return its distinct entries averaged over worker permutations."""
        active_rows = [1] if self._uses_tick_clock else worker_rows(self._workers)
        for before_update in (True, False):
            for alternatives in [
                choices
                for rule in rules
                if rule.before == before_update
                for choices in self._op_distributions(rule, active_rows)
            ]:
                covariance = _expected_covariance(covariance, alternatives)
            if before_update:
                for worker in active_rows:
                    rows = [worker, worker + self._workers] if self._has_accumulators else [worker]
                    covariance[np.ix_(rows, rows)] += 1.0
        return np.array([covariance[mask].mean() for mask in self._groups])

    def _op_distributions(self, rule: MixingRule, active_rows: Sequence[int]) -> list[OpDistribution]:
        if isinstance(rule, SyncMixing):
            return [[(1.0, rule.move)]]
        if isinstance(rule, ServerMixing):
            return [[(1.0, rule.move(worker))] for worker in active_rows]
        if self._uses_tick_clock:  # one random worker steps; all are interchangeable, so assume it is the first
            return [rule.moves()]
        probability = float(rule.rate) / (self._workers - 1)
        return [
            [(probability, rule.move(worker, peer)) for peer in active_rows if peer != worker] for worker in active_rows
        ]


def _symmetry_masks(workers: int, has_accumulators: bool) -> list[NDArray[np.bool_]]:
    """Return masks of the covariance entries that are equal by symmetry.

    The first three select the variance of the central weights, each worker's variance, and inter-worker covariances.
    """
    row_type = np.repeat([0, 1, 2], [1, workers, workers * has_accumulators])
    worker = np.array([-1, *range(workers), *(range(workers) if has_accumulators else [])])
    is_same_worker = worker[:, None] == worker
    masks = []
    for first_type, second_type in ((0, 0), (1, 1), (0, 1), (0, 2), (2, 2), (1, 2)):
        block_mask = (row_type[:, None] == first_type) & (row_type == second_type)
        masks += [(block_mask | block_mask.T) & worker_mask for worker_mask in (is_same_worker, ~is_same_worker)]
    return [mask for mask in masks if mask.any()]


def _expected_covariance(covariance: NDArray[np.float64], alternatives: OpDistribution) -> NDArray[np.float64]:
    """Return the expected covariance after one randomly chosen mixing operation. May overwrite `covariance`."""
    if alternatives[0][0] == 1.0:
        return _mix_covariance(covariance, alternatives[0][1])
    total = (1.0 - sum(probability for probability, _ in alternatives)) * covariance
    for probability, op in alternatives:
        total += probability * _mix_covariance(covariance.copy(), op)
    return total


def _mix_covariance(covariance: NDArray[np.float64], op: MixingOp) -> NDArray[np.float64]:
    """Transform the covariance C to K C K^T in place, where K is the operation's mixing matrix."""
    op.apply(covariance)
    op.apply(covariance.T)
    return covariance
