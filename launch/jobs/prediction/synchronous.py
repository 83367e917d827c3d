"""Traffic and step time of the methods whose workers wait for each other."""

import itertools
import math
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np
import torch

from gosgd.gossip.communication_matrices import (
    Mix,
    MixingOp,
    SyncMixing,
    combine_rules,
)
from gosgd.gossip.compression.ddp_options import PowerSGDOptions, ReducedBucket
from gosgd.gossip.compression.int4 import GROUP_SIZE, quantize
from gosgd.gossip.compression.loading import Compression
from gosgd.gossip.methods.balanced_sync.exchange import BalancedSyncConfig
from gosgd.gossip.methods.balanced_sync.split import divide
from gosgd.gossip.methods.fully_sync import FullySyncConfig
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.methods.overlapping_config import OverlappingConfig
from gosgd.gossip.rules import DiLoCo, UpdateRule
from gosgd.gossip.rules.execution.master_weights import uses_master_weights
from gosgd.gossip.rules.execution.parameter_vectors import ParameterVectors
from gosgd.gossip.schedules.compressed_mixing import choose_mixing
from gosgd.gossip.schedules.neighbour_exchange import MixingTraffic
from gosgd.gossip.schedules.streaming import blocks_by_lead
from gosgd.gossip.weights.weight_means import all_reduce_bytes, summation_dtype
from gosgd.launch.jobs.prediction.dry_run import ROUNDS, DryRun, StepCost, check_rule
from gosgd.utils.errors import UserError

_MAX_STEPS = 2000
"""The replay ends after about this many steps. The step times of a longer period are sampled."""
_MAX_MESSAGES = 20_000
"""A period is not repeated beyond this many messages."""
_MAX_ROUND_MESSAGES = 100_000


def fully_sync(dry_run: DryRun, options: FullySyncConfig) -> StepCost:
    hook, parameters = options.hook_options(), dry_run.flat.parameters
    if hook is None:
        return gradient_all_reduce(dry_run, options)
    if not isinstance(hook, PowerSGDOptions):
        return gradient_all_reduce(dry_run, options, sum(hook.all_reduces(parameters, 0)))
    if not dry_run.knows_shapes:
        raise UserError("PowerSGD's bytes depend on the shapes of the parameters; train it with a simulate section")
    first, later = (_powersgd_step(dry_run, options, hook, step) for step in (0, hook.start_step))
    steps = dry_run.run.train.steps or math.inf
    warmup_steps = min(hook.start_step, steps)
    warmup_s = warmup_steps * (first.step_s - later.step_s)
    sent_bytes = sum(dry_run.powersgd_bytes(hook, ReducedBucket(parameters, hook.start_step)))
    share = sent_bytes / dry_run.simulated_bytes(sum(one.nbytes for one in parameters))
    note = (
        f"PowerSGD sends {share:.1%} of this model's gradients after {hook.start_step} uncompressed steps, which the"
        f" means {'exclude' if steps == math.inf else 'include'}"
    )
    if dry_run.model_bytes and not dry_run.options.model_shapes:
        note += "; the timed model sends the same share, not the same rank"
    node_bytes = later.node_bytes + (first.node_bytes - later.node_bytes) * warmup_steps / steps
    return first._replace(node_bytes=node_bytes, step_s=later.step_s + warmup_s / steps, warmup_s=warmup_s, note=note)


def gradient_all_reduce(dry_run: DryRun, options: MethodConfig, sent_bytes: int | None = None) -> StepCost:
    """Compression leaves `sent_bytes` of the gradients, whose all-reduce overlaps with the backward pass."""
    flat = dry_run.flat
    gradient_bytes = sum(parameter.nbytes for parameter in flat.parameters)
    sent_bytes = sent_bytes or gradient_bytes

    def all_reduce() -> None:
        dry_run.all_reduce_gradients(reversed(flat.parameters), sent_bytes / gradient_bytes)
        dry_run.all_reduce(flat.vector[flat.parameter_size :].nbytes)
        if isinstance(options, BalancedSyncConfig):
            dry_run.all_gather()

    nbytes = dry_run.simulated_bytes(flat.vector.nbytes - gradient_bytes + sent_bytes)
    return _replay_steps(dry_run, options, all_reduce, nbytes)


def _powersgd_step(dry_run: DryRun, options: MethodConfig, hook: PowerSGDOptions, step: int) -> StepCost:
    flat = dry_run.flat
    bucket, buffers = ReducedBucket(flat.parameters, step), flat.vector[flat.parameter_size :]
    nbytes = sum(dry_run.powersgd_bytes(hook, bucket)) + dry_run.powersgd_buffer_bytes(buffers)
    return _replay_steps(dry_run, options, partial(dry_run.all_reduce_powersgd, hook, [bucket], buffers), nbytes)


def _replay_steps(dry_run: DryRun, options: MethodConfig, all_reduce: Callable[[], None], nbytes: int) -> StepCost:
    """Return the cost of a step that ends with `all_reduce`, which sums `nbytes` of the timed model."""
    start_time = dry_run.now()
    shares = _batch_shares(dry_run, options) if isinstance(options, BalancedSyncConfig) else np.ones(dry_run.workers)
    step_times = dry_run.sampled_step_s if dry_run.has_stragglers else dry_run.sampled_step_s[:1]
    for step, seconds in enumerate(step_times):
        dry_run.begin_step(step)
        dry_run.divide_step(dry_run.step_began(), dict(enumerate(seconds * shares / shares.mean())))
        all_reduce()
    gpus = dry_run.workers * dry_run.cluster.processes
    node_bytes = all_reduce_bytes(nbytes, gpus) if dry_run.cluster.nodes > 1 else 0
    step_s = (dry_run.now() - start_time) / len(step_times)
    return StepCost(node_bytes, step_s, longest_exchange_s=step_s - float(dry_run.mean_step_s.min()))


def _batch_shares(dry_run: DryRun, options: BalancedSyncConfig) -> np.ndarray:
    """Return the workers' relative batch sizes. A small batch cannot be divided in proportion to their speeds."""
    if options.split != "auto":
        return np.array(options.split) if isinstance(options.split, list) else np.ones(dry_run.workers)
    run = dry_run.run
    batch_size = getattr(run.data, "batch_size", None) or 0  # a loop has no `data`
    samples = options.batch_size or dry_run.workers * batch_size * run.train.grad_accum_steps
    return np.array(divide(samples, tuple(dry_run.mean_step_s.tolist())) if samples else 1 / dry_run.mean_step_s)


def mixing(dry_run: DryRun, options: MethodConfig) -> StepCost:
    """Replay the first rounds of the method's schedule, with its blocks and its overlap."""
    block_rule = compression = None
    if isinstance(options, OverlappingConfig):
        check_rule(options.update_rule(), DiLoCo)
        block_rule, compression = options.block_rule(), options.message_compression()
    schedule = options.with_seed(dry_run.run.seed).exchanges(dry_run.workers)
    rule = combine_rules(schedule, dry_run.workers) if len(schedule) > 1 else next(iter(schedule), None)
    if not isinstance(rule, SyncMixing) or dry_run.workers == 1 or not (rounds := _initial_rounds(rule)):
        return StepCost(0.0, float(dry_run.mean_step_s.max()))
    if block_rule is not None:
        uniform = Mix.uniform(dry_run.workers)
        rounds = [(op if isinstance(op, Mix) else uniform, interval) for op, interval in rounds]
    if compression is not None:
        messages = rule.blocks * max(len(op.messages[0]) for op, _ in rounds if isinstance(op, Mix))
        if messages > _MAX_ROUND_MESSAGES:
            raise UserError(f"a round has {messages:,} compressed messages, which are too many to replay")
        if not callable(rule.move):
            rounds = rounds[: max(1, _MAX_MESSAGES // messages)]
    return _MixingReplay(dry_run, rule, block_rule, compression).run(rounds)


class _MixingReplay:
    """Jumps from one start or end of an exchange to the next, so that its cost does not grow with the period."""

    def __init__(
        self, dry_run: DryRun, rule: SyncMixing, block_rule: UpdateRule | None, compression: Compression | None
    ) -> None:
        self._dry_run = dry_run
        self._delay = rule.delay
        self._block_rule, self._compression = block_rule, compression
        self._blocks = blocks_by_lead(dry_run.flat.dimension, rule.blocks, rule.rate)
        self._in_flight: deque[tuple[int, list[float], int]] = deque()  # step at which it is applied, end times, bytes
        self._sent_bytes = np.zeros(dry_run.cluster.nodes)
        self._step = 0

    def run(self, rounds: Sequence[tuple[MixingOp, int]]) -> StepCost:
        dry_run = self._dry_run
        steps = sum(interval for _, interval in rounds)
        stride = max(1, steps // _MAX_STEPS)
        first_lead = max(self._blocks)
        round_start, longest_s = 0, 0.0
        for op, interval in rounds:
            for lead, block in self._blocks.items():
                self._train_until(round_start + first_lead - lead, stride)
                end_times = dry_run.in_background(partial(self._exchange, op, block))
                longest_s = max(longest_s, np.subtract(end_times, dry_run.times()).max())
                self._in_flight.append((self._step + self._delay, end_times, dry_run.flat.vector[block].nbytes))
            round_start += interval
        self._train_until(steps, stride)
        return StepCost(
            float(self._sent_bytes.max()) / steps, dry_run.end_time() / steps, longest_exchange_s=float(longest_s)
        )

    def _train_until(self, step: int, stride: int) -> None:
        while self._in_flight and self._in_flight[0][0] <= step:
            due, end_times, nbytes = self._in_flight.popleft()
            self._dry_run.compute(range(self._step, due, stride))
            self._step = due
            self._dry_run.wait_for_background(end_times, nbytes)
        self._dry_run.compute(range(self._step, step, stride))
        self._step = step

    def _exchange(self, op: MixingOp, block: slice) -> None:
        if not isinstance(op, Mix):
            self._all_reduce(self._dry_run.flat.vector[block].nbytes)
            return
        if self._block_rule is not None and self._in_flight:  # a rule exchanges one block after the other
            self._dry_run.wait_for_background(self._in_flight[-1][1], 0)
        for traffic in self._transfers(op, block):
            if traffic.is_all_reduce:
                self._all_reduce(traffic.nbytes)
            elif traffic.nbytes:
                senders, receivers = traffic.senders_and_receivers()
                self._dry_run.exchange(senders, receivers, traffic.nbytes)
                self._sent_bytes += self._dry_run.bytes_by_card(senders, receivers, traffic.nbytes).sum(1)

    def _transfers(self, op: Mix, block: slice) -> list[MixingTraffic]:
        flat, rule = self._dry_run.flat, self._block_rule
        if rule is None:
            return [MixingTraffic.of(op, flat.vector[block])]
        sizes = ParameterVectors(flat, block).sizes
        buffers = MixingTraffic.of(op, flat.vector[max(block.start, flat.parameter_size) : block.stop])
        if self._compression is not None:
            algorithm = choose_mixing(op, self._compression, of_weights=type(rule) is UpdateRule)
            dtype = flat.vector.dtype
            if uses_master_weights(rule, is_compressed=True, flat=flat):
                dtype = summation_dtype(dtype)
            return [*algorithm.traffic(op, self._compression, sizes, dtype), buffers]
        if not isinstance(rule, DiLoCo) or rule.bits is None:
            return [MixingTraffic.of(op, flat.vector[: sum(sizes)]), buffers]
        groups = -(-sum(sizes) // (self._dry_run.workers * GROUP_SIZE))
        group_bytes = quantize(torch.zeros(1, GROUP_SIZE), rule.bits).nbytes
        parts = MixingTraffic(op, groups * group_bytes, is_all_reduce=False)
        return [parts, parts, buffers]  # the reduce-scatter and the all-gather

    def _all_reduce(self, nbytes: int) -> None:
        self._dry_run.all_reduce(nbytes)
        self._sent_bytes += self._dry_run.all_reduce_bytes(nbytes, self._dry_run.workers)


def _initial_rounds(rule: SyncMixing) -> list[tuple[MixingOp, int]]:
    """Return the first rounds of weight averaging to simulate, as (operation, steps between rounds) pairs."""
    if callable(rule.move):
        exchanges = rule.search(2 * ROUNDS)
        period = list(zip(exchanges.moves, exchanges.intervals, strict=True))
        messages = rule.blocks * sum(len(op.messages[0]) if isinstance(op, Mix) else 1 for op in exchanges.moves)
        repeats = min(ROUNDS // max(1, len(period)), _MAX_STEPS // exchanges.steps, _MAX_MESSAGES // max(1, messages))
        return period * max(1, repeats)
    exchange_steps = [-1]
    while rule.rate and len(exchange_steps) <= ROUNDS and exchange_steps[-1] < _MAX_STEPS:
        exchange_steps.append(rule.next_due(exchange_steps[-1] + 1))
    return [(rule.move, end - start) for start, end in itertools.pairwise(exchange_steps)]
