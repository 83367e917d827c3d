"""Simulation of exchange methods: M workers in one process, with Gaussian updates in place of gradients.

With the `round` clock, every worker takes a local step and exchanges, in random order, in each simulation step. With
the `tick` clock, only one random worker does (thesis 2.4). Messages are merged when they are sent (`instant` delivery)
or at the receiver's next step (`queued` delivery).
"""

import contextlib
import itertools
import math
import random
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, Literal, Protocol, get_args

import numpy as np
from numpy.typing import NDArray
from threadpoolctl import ThreadpoolController

from gosgd.gossip.communication_matrices import (
    MixingOp,
    MixingRule,
    PushAccumulator,
    Schedule,
    ServerMixing,
    SyncMixing,
)
from gosgd.gossip.schedules.push_sum import PushSumWeights
from gosgd.gossip.schedules.streaming import block_rules
from gosgd.utils.errors import UserError
from gosgd.utils.usable_processors import usable_processors

Clock = Literal["round", "tick"]
DeliveryMode = Literal["instant", "queued"]
RepeatAndWorker = tuple[int, int]
"""Zero-based indices of an independent simulation run (a repeat) and of a worker in that run."""
_CHUNK_NUMEL = 1 << 18
"""Number of elements processed at a time when measuring errors or drawing noise, chosen to fit the CPU cache."""
_FLOAT64_WORKER_THRESHOLD = 1000
"""With more workers than this, their weights are summed in float64 to limit rounding errors."""


@dataclass(frozen=True)
class ConsensusSimConfig:
    """Settings of a consensus simulation."""

    workers: int
    dimension: int  # number of model parameters, D
    steps: int  # a step updates all workers with the `round` clock, and one worker with the `tick` clock
    clock: Clock = "round"
    delivery: DeliveryMode = "instant"
    variance: float = 1.0  # per-coordinate variance of the random updates
    repeats: int = 1  # number of independent runs, R, simulated as a batch
    seed: int = 0
    slow: int = 1  # slowdown factor of worker 0, which acts as a straggler
    dtype: type[np.floating[Any]] = np.float32  # dtype of the weights; errors are accumulated in float64

    def __post_init__(self) -> None:
        for name in ("workers", "dimension", "steps", "repeats", "slow"):
            if getattr(self, name) < 1:
                raise UserError(f"got {name}={getattr(self, name)}, expected at least 1")
        for name, choices in (("clock", get_args(Clock)), ("delivery", get_args(DeliveryMode))):
            if getattr(self, name) not in choices:
                raise UserError(f"got {name}={getattr(self, name)!r}, expected {' or '.join(choices)}")
        if not (self.variance >= 0 and math.isfinite(self.variance)):
            raise UserError(f"got variance={self.variance}, expected a finite number of 0 or more")


class ActiveWorkers:
    """Selects the workers that update their weights in one simulation step, in each of R independent runs (repeats).

    Args:
        counts: number of local steps that each worker has taken, shape [R, workers].
        active: the single updating worker of each run, shape [R]. If None, all workers from index `first` on update.

    Attributes:
        rows: index that selects the updating workers from an array of shape [R, workers, ...].
        round: zero-based index of the round (as many local steps as there are workers) that ends here, or None.
    """

    def __init__(
        self,
        step: int,
        counts: NDArray[Any],
        generator: np.random.Generator,
        active: NDArray[Any] | None,
        first: int = 0,
    ) -> None:
        self._step, self._step_counts, self._generator, self._first_active = step, counts, generator, first
        self._worker_by_repeat = None if active is None else active.tolist()
        self.rows: Any = (slice(None), slice(first, None)) if active is None else (np.arange(len(active)), active)
        rounds_done, remainder = (step + 1, 0) if active is None else divmod(step + 1, counts.shape[1])
        self.round = None if remainder else rounds_done - 1

    def due(self, test: Callable[[int], bool]) -> list[RepeatAndWorker]:
        """Return the active workers whose step count satisfies the predicate, in random order."""
        if self._worker_by_repeat is None:
            mask = np.full(self._step_counts.shape, test(self._step))
            mask[:, 0] = test(int(self._step_counts[0, 0]))  # worker 0 may be a straggler with a lower step count
            return self.pairs(mask[self.rows])
        return [pair for pair in enumerate(self._worker_by_repeat) if test(int(self._step_counts[pair]))]

    def sample_workers(self, probability: float) -> list[RepeatAndWorker]:
        """Sample each active worker with the given probability, and return the sample in random order."""
        dtype = np.float32 if self._worker_by_repeat is None else np.float64
        draws = self._generator.random(self._step_counts[self.rows].shape, dtype=dtype)
        return self.pairs(np.asarray(draws < probability))

    def pairs(self, chosen: NDArray[Any]) -> list[RepeatAndWorker]:
        """Convert a mask over the workers that update in this step to shuffled (simulation run, worker) indices."""
        if self._worker_by_repeat is not None:
            return [
                pair
                for pair, is_chosen in zip(enumerate(self._worker_by_repeat), chosen.tolist(), strict=True)
                if is_chosen
            ]
        indices = np.argwhere(chosen)
        indices[:, 1] += self._first_active
        shuffled: list[Any] = self._generator.permutation(indices).tolist() if len(indices) else []
        return shuffled

    def filter_active(self, repeat: int, workers: Collection[int]) -> list[int]:
        """Return the subset of `workers` that update in this step, in the simulation run with index `repeat`."""
        if self._worker_by_repeat is None:
            return [worker for worker in workers if worker >= self._first_active]
        return [self._worker_by_repeat[repeat]] if self._worker_by_repeat[repeat] in workers else []


class Simulation:
    """Simulates workers that follow a communication schedule. Stateful methods, such as GoSGD, subclass this.

    Attributes:
        state: shape [independent runs, rows, parameters]. The rows hold the central weights, each worker's weights
            and, for Downpour, each worker's accumulated updates.
        weights: view of the workers' weights in `state`, shape [runs, workers, parameters].
        sent: number of weight vectors sent in all runs.
        events: number of local steps in all runs.
        seconds: CPU time spent in these steps.
    """

    def __init__(self, schedule: Schedule, settings: ConsensusSimConfig) -> None:
        self.settings = settings
        self.sent, self.events, self.seconds = 0.0, 0, 0.0
        inspectable_rules = [rule for rule in schedule if isinstance(rule, ServerMixing) or not callable(rule.move)]
        has_accumulators = any(isinstance(op, PushAccumulator) for rule in inspectable_rules for _, op in rule.moves())
        num_rows = 1 + settings.workers * (1 + has_accumulators)
        self.state = np.zeros((settings.repeats, num_rows, settings.dimension), settings.dtype)
        self.weights = self.state[:, 1 : settings.workers + 1]
        self._accumulators = self.state[:, settings.workers + 1 :] if has_accumulators else None
        self._schedule = schedule
        self._push_sum = PushSumWeights(settings.workers)
        self._block_rules = {
            id(rule): block_rules(rule, settings.dimension) for rule in schedule if isinstance(rule, SyncMixing)
        }
        # By the first element of a block: the due round, the operation and the weight snapshot.
        self._delayed_mixes: dict[int, tuple[int, MixingOp, NDArray[Any]]] = {}
        self._step_counts = np.zeros((settings.repeats, settings.workers), np.int64)
        self._generator = np.random.default_rng([settings.seed, 1])
        self.peers = random.Random(repr((settings.seed, "peers")))

    @property
    def nbytes(self) -> int:
        return self.state.nbytes + self._step_counts.nbytes

    def step(self, step: int, updates: NDArray[Any], active: NDArray[Any] | None = None) -> None:
        """Apply one local update to the active workers, and run the exchanges before and after it.

        Args:
            updates: weight changes, shape [runs, workers, parameters], or [runs, parameters] if `active` is given.
            active: the only worker that updates in each independent run, shape [runs]. By default all workers update.
        """
        start_time = time.thread_time()
        first_active = int(active is None and step % self.settings.slow > 0)
        active_workers = ActiveWorkers(step, self._step_counts, self._generator, active, first_active)
        updates = updates[:, first_active:] if active is None else updates
        if not self._push_sum.are_equal:
            updates = updates / self._push_sum.values[active_workers.rows[1], None].astype(updates.dtype)
        self.before_update(active_workers)
        self.weights[active_workers.rows] += updates
        if self._accumulators is not None:
            self._accumulators[active_workers.rows] += updates
        self.after_update(active_workers)
        self._step_counts[active_workers.rows] += 1
        self.events += updates.size // self.settings.dimension
        self.seconds += time.thread_time() - start_time

    def before_update(self, turn: ActiveWorkers) -> None:
        """Run the exchanges that are scheduled before the local update."""
        for rule in self._schedule:
            if rule.before:
                self._exchange(rule, turn)

    def after_update(self, turn: ActiveWorkers) -> None:
        """Run the exchanges that are scheduled after the local update."""
        for rule in self._schedule:
            if not rule.before:
                self._exchange(rule, turn)

    def _exchange(self, rule: MixingRule, active_workers: ActiveWorkers) -> None:
        workers = self.settings.workers
        if isinstance(rule, SyncMixing):
            for block, block_rule in self._block_rules[id(rule)]:
                self._mix_block(block_rule, block, active_workers.round)
        elif isinstance(rule, ServerMixing):
            for repeat, worker in active_workers.due(rule.due):
                self._apply_op(rule.move(worker + 1), repeat)
        elif workers > 1:
            for repeat, worker in active_workers.sample_workers(float(rule.rate)):
                peer = int(self.peers.random() * (workers - 1))
                self._apply_op(rule.move(worker + 1, peer + (peer >= worker) + 1), repeat)

    def _mix_block(self, rule: SyncMixing, block: slice, round_index: int | None) -> None:
        op = rule.at(round_index or 0) if rule.always or round_index is not None else None
        delayed_mix = self._delayed_mixes.get(block.start)
        if delayed_mix is not None and (round_index == delayed_mix[0] or op is not None):
            self._apply_delayed(block)
        if op is None:
            return
        state = self.state[..., block]
        if rule.delay:
            self._delayed_mixes[block.start] = (round_index or 0) + rule.delay, op, state.copy()
        else:
            self._push_sum.advance(op).apply(state.swapaxes(0, 1))
        # On the `tick` clock, each worker's step triggers the gradient all-reduce, so count a fraction of it.
        traffic_divisor = self.settings.workers if rule.always and self.settings.clock == "tick" else 1
        self.sent += len(state) * op.vectors / traffic_divisor * (state.size / self.state.size)

    def _apply_delayed(self, block: slice) -> None:
        """Mix an earlier snapshot and add the local progress made since; see gosgd.gossip.schedules.delayed_mixing."""
        _, op, snapshot = self._delayed_mixes.pop(block.start)
        old_masses = self._push_sum.values
        self.state[..., block] -= snapshot
        self._push_sum.advance(op).apply(snapshot.swapaxes(0, 1))
        self.weights[..., block] *= (old_masses / self._push_sum.values)[:, None]
        self.state[..., block] += snapshot

    def _apply_op(self, op: MixingOp, repeat: int) -> None:
        op.apply(self.state[repeat])
        self.sent += op.vectors

    def effective_workers(self) -> float:
        """Return the effective sample size of the push-sum weights, which is M if all workers are weighted equally."""
        return float(self.settings.workers**2 / (self._push_sum.values**2).sum())

    def error(self) -> NDArray[np.float64]:
        """Return the consensus error sum_m ||w_m - mean||^2 of each independent run (thesis section 2.5.1)."""
        repeats_per_chunk = max(1, _CHUNK_NUMEL // self.weights[0].size)
        starts = range(0, len(self.weights), repeats_per_chunk)
        return np.concatenate([_consensus_errors(self.weights[start : start + repeats_per_chunk]) for start in starts])


def _consensus_errors(weights: NDArray[Any]) -> NDArray[np.float64]:
    """Return each run's summed squared distance of the workers from their mean. `weights` is [runs, workers, D]."""
    # Subtract worker 0's weights first, because the sum-of-squares formula below loses precision for a large mean.
    deltas = weights - weights[:, :1]
    delta_sum = deltas.sum(1, dtype=deltas.dtype if deltas.shape[1] <= _FLOAT64_WORKER_THRESHOLD else np.float64)
    sum_of_squares = np.einsum("rmd,rmd->rm", deltas, deltas).sum(1, dtype=np.float64)
    mean_square = np.einsum("rd,rd->r", delta_sum, delta_sum).astype(np.float64) / deltas.shape[1]
    return np.asarray(np.maximum(0.0, sum_of_squares - mean_square))


class Method(Protocol):
    """Interface of `gosgd.gossip.methods.base.MethodConfig` that analyses use."""

    def exchanges(self, workers: int) -> Schedule:
        """Return the communication schedule for this number of workers."""
        ...

    def simulation(self, settings: ConsensusSimConfig) -> Simulation:
        """Create a consensus simulation of the method."""
        ...


@dataclass(frozen=True)
class Result:
    """Measurements of a simulated method."""

    steps: NDArray[np.int64]  # step counts at which the consensus error was measured
    errors: NDArray[np.float64]  # consensus errors, shape [repeats, measurements]
    events: int  # total number of local steps in all independent runs
    messages: float  # weight vectors sent per local step
    effective: float  # effective number of workers given unequal push-sum weights; mean over the run's second half
    seconds: float  # CPU time of the steps, excluding the measurements
    nbytes: int  # size of the simulated state

    @property
    def mean(self) -> NDArray[np.float64]:
        """Consensus error at each measured step, averaged over the independent runs."""
        return np.asarray(self.errors.mean(0))

    @property
    def sem(self) -> NDArray[np.float64] | None:
        """Standard error of the mean at each measured step, or None with a single repeat."""
        repeats = len(self.errors)
        return np.asarray(self.errors.std(0, ddof=1) / repeats**0.5) if repeats > 1 else None

    def level(self, since: int = 0) -> tuple[float, float | None]:
        """Return the mean error from step `since` on, and its standard error (None with a single repeat)."""
        means = self.errors[:, self.steps >= since].mean(1)
        return float(means.mean()), float(means.std(ddof=1) / len(means) ** 0.5) if len(means) > 1 else None


def simulate(method: Method, settings: ConsensusSimConfig, measure: Iterable[int] | None = None) -> Result:
    """Simulate a single method. The arguments are those of `compare`."""
    return compare([method], settings, measure)[0]


def compare(
    methods: Sequence[Method],
    settings: ConsensusSimConfig,
    measure: Iterable[int] | None = None,
    on_step: Callable[[], object] = lambda: None,
) -> list[Result]:
    """Simulate methods with the same random updates, which reduces the noise of their differences.

    Args:
        methods: method configurations, such as `GoSGDConfig(rho=0.1)`.
        measure: one-based steps after which to measure the consensus error. Defaults to every step.
        on_step: called after each step, for example to advance a progress bar.

    Raises:
        UserError: the options do not fit the number of workers, or a step is out of range.
    """
    measured_steps = sorted(set(range(1, settings.steps + 1) if measure is None else measure))
    if measured_steps and not 1 <= measured_steps[0] <= measured_steps[-1] <= settings.steps:
        raise UserError(
            f"measure: got steps {measured_steps[0]} to {measured_steps[-1]}, expected steps from 1 to {settings.steps}"
        )
    simulations = [method.simulation(settings) for method in methods]
    errors: list[list[NDArray[np.float64]]] = [[] for _ in simulations]
    effective_counts: list[list[float]] = [[] for _ in simulations]
    measured_step_set = {*measured_steps}
    for step, (updates, active) in enumerate(_random_updates(settings)):
        for simulation, method_errors, method_counts in zip(simulations, errors, effective_counts, strict=True):
            simulation.step(step, updates, active)
            if step + 1 in measured_step_set:
                method_errors.append(simulation.error())
                method_counts.append(simulation.effective_workers())
        on_step()
    return [
        Result(
            steps=np.array(measured_steps, np.int64),
            errors=np.array(method_errors, np.float64).reshape(len(measured_steps), settings.repeats).T,
            events=simulation.events,
            messages=simulation.sent / simulation.events,
            effective=float(np.mean(method_counts[len(method_counts) // 2 :])) if method_counts else settings.workers,
            seconds=simulation.seconds,
            nbytes=simulation.nbytes,
        )
        for simulation, method_errors, method_counts in zip(simulations, errors, effective_counts, strict=True)
    ]


@contextlib.contextmanager
def _reserve_one_cpu() -> Iterator[None]:
    """Leave one CPU for the noise-generating thread by limiting BLAS threads, which busy-wait when idle."""
    blas = ThreadpoolController().select(user_api="blas")
    max_threads = min([usable_processors() - 1, *(library["num_threads"] for library in blas.info())])
    with blas.limit(limits=max(1, max_threads)):
        yield


def _random_updates(settings: ConsensusSimConfig) -> Iterator[tuple[NDArray[Any], NDArray[Any] | None]]:
    """Yield each step's Gaussian weight updates and the worker that updates in each run (None if all workers do)."""
    generator = np.random.Generator(np.random.SFC64([settings.seed, 0]))
    is_tick_clock = settings.clock == "tick"
    block_steps = (
        max(1, min(settings.steps, _CHUNK_NUMEL // (settings.repeats * settings.dimension))) if is_tick_clock else 1
    )
    shape = (block_steps, settings.repeats, *([] if is_tick_clock else [settings.workers]), settings.dimension)
    buffers = itertools.cycle(np.empty((2, *shape), settings.dtype))
    # Each other worker is `slow` times as likely to take the next step as the straggler, worker 0.
    num_choices = (settings.workers - 1) * settings.slow + 1

    def draw_block(noise: NDArray[Any]) -> tuple[NDArray[Any], NDArray[Any] | None]:
        draws = generator.integers(num_choices, size=(block_steps, settings.repeats)) if is_tick_clock else None
        generator.standard_normal(out=noise, dtype=noise.dtype.type)
        if settings.variance != 1:
            noise *= math.sqrt(settings.variance)
        return noise, None if draws is None else -(-draws // settings.slow)

    # Generating noise takes half the time of a large simulation, so a background thread prefetches the next block.
    is_large = math.prod(shape) > _CHUNK_NUMEL
    with ThreadPoolExecutor(1) as executor, _reserve_one_cpu() if is_large else contextlib.nullcontext():
        next_block = None
        for start in range(0, settings.steps, block_steps):
            noise, active = next_block.result() if next_block else draw_block(next(buffers))
            next_block = executor.submit(draw_block, next(buffers)) if is_large else None
            for index in range(min(block_steps, settings.steps - start)):
                yield noise[index], None if active is None else active[index]
