"""The public `GoSGD` class: gossip with optimizer hooks, multi-host support and tensors added during training."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from gosgd.gossip.communication.membership.member import State
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.communication.transports.cuda_ipc import get_cuda_ipc
from gosgd.gossip.communication.transports.remote.host_joining import MultiHostJoinPolicy
from gosgd.gossip.communication.transports.remote.multi_host import MultiHost
from gosgd.gossip.methods.asynchronous_rule import AsynchronousRule
from gosgd.gossip.methods.base import METHODS, log
from gosgd.gossip.methods.collaborators.snapshots import Snapshots
from gosgd.gossip.methods.gosgd.added_tensor_groups import AddedTensorGroups
from gosgd.gossip.methods.gosgd.options import GoSGDConfig
from gosgd.gossip.methods.gosgd.vector_gossip import VectorGossip
from gosgd.gossip.rules.execution.loading import NO_TRACE_MESSAGE
from gosgd.gossip.weights.added_tensors import OPTIMIZER_COPY, REASON_MODIFIED, REASON_OUTSIDE_MODEL
from gosgd.gossip.weights.learning_rate_scaling import LearningRateScaling, find_closure
from gosgd.gossip.weights.optimizer_hooks import is_capturing, register_eager_pre_hook

_LR_FACTOR_TOLERANCE = 0.1
_STEPS_TO_WARN = 100
"""Warn after this many steps in which message delays called for LR scaling, but no optimizer was registered."""


class GroupSnapshots(Snapshots):
    """Also covers the tensors that are created or unfrozen during training."""

    _exchange: GoSGD

    def publish(self) -> None:
        for group in self._exchange._tensor_groups.exchanges:
            group.snapshots.publish()
        super().publish()

    def all_published(self, job_step: int) -> bool:
        is_published = super().all_published(job_step)
        if is_published:
            for group in self._exchange._tensor_groups.exchanges:
                group.snapshots.confirm(job_step)
        return is_published


@METHODS.register(GoSGDConfig)
class GoSGD(VectorGossip):
    """Asynchronous push-sum (sum-weight) gossip. `step()` never waits for another worker."""

    snapshots_class = GroupSnapshots

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        rule = self.options.update_rule()
        self._rule = None if rule is None else AsynchronousRule(rule, self, lambda line: self.show(line))
        self.payload.rule = self._rule
        self.rule_runner = None if self._rule is None else self._rule.runner
        self._lr_scaling = LearningRateScaling(lambda: self.lr_factor, self.flat, self._added_tensor_lr_factors)
        self._unscaled_steps = 0
        # Find the optimizer whose LR must be scaled, since a custom training loop may never pass it to `overlap`.
        self._lr_scaling.search(parameter for module in self.modules for parameter in module.parameters())
        self.tracer.lr_factor = lambda: self._lr_scaling.applied
        if isinstance(self.transport, MultiHost):
            self.queue.joining = MultiHostJoinPolicy(self.transport)
        self._tensor_groups = AddedTensorGroups(self, self.added.tensors, lambda line: self.show(line))
        if not self.options.adopt:
            self.added.harmless_reasons = {REASON_MODIFIED, OPTIMIZER_COPY, REASON_OUTSIDE_MODEL}
        elif self.job.hosts is None and self.job.shard is None:
            self.added = self._tensor_groups
        self.loads.are_kept = True
        self.tracer.obstacle = None if self._rule is None else NO_TRACE_MESSAGE
        self.counter.sent_bytes = self._count_sent_bytes
        self.departure.on_release.append(self._release_parts)

    def _open_transport(self) -> Transport:
        job = self.job
        options = self.options
        numel = self.flat.dimension
        if job.shard is not None:
            options.check_sharding()
        if job.hosts is None:
            return super()._open_transport()
        has_local_peers = len(job.hosts.local_ranks) > 1
        uses_ipc = options.memory == "device" or (options.memory == "auto" and has_local_peers)
        ipc = get_cuda_ipc(self.flat.vector) if uses_ipc else None
        local_gpu_slots = options.message_slots(numel) if ipc is not None and options.memory == "auto" else 0
        if not self.flat.vector.is_cpu:
            options = options.for_gpu_hosts(numel)
        spec = self._message_spec(options.slots_between_hosts(numel))
        receive_buffers = options.receive_buffers(numel, job.workers)
        return MultiHost(job.directory, job.rank, spec, job.hosts, ipc, receive_buffers, local_gpu_slots)

    # ---- optimizers

    def _added_tensor_lr_factors(self) -> dict[int, float]:
        """Each group has its own masses and messages, and so its own compensation."""
        groups = self._tensor_groups.groups
        return {id(tensor): group.exchange.lr_factor for group in groups for tensor in group.tensors()}

    def overlap(self, optimizer: Optimizer) -> None:
        """Overlap message copies with gradient computation. Afterwards only `optimizer` may change the weights.

        Without this, a GPU first copies the weights into staging memory. With a single optimizer, messages that arrive
        during the computation are also merged before the update, which reduces their staleness by one step.
        """
        if optimizer not in self.guard.recovery.optimizers:
            super().overlap(optimizer)
            if self._rule is not None:
                self._rule.attach(optimizer)
            self.hooks.handles.append(self._copier.overlap(optimizer))  # first, to finish copies before merging
            self.hooks.handles.append(register_eager_pre_hook(optimizer, self._before_update))
            self._lr_scaling.end_search()
            self._lr_scaling.attach(optimizer)

    def expect_other_writers(self) -> None:
        """Let any code change the weights despite `overlap`. Messages then pass through staging memory on the GPU."""
        self._copier.expect_other_writers()

    def _can_merge_early(self) -> bool:
        # With several optimizers, changing the weights here could fall between another one's forward and backward pass.
        # Tracing also rules it out, because `gosgd replay` assumes that gradients are computed from the merged weights.
        is_allowed = len(self.guard.recovery.optimizers) == 1 and not self.tracer.on
        return is_allowed and not self._lr_scaling.measures_updates and self.status.state == State.ACTIVE

    def between_micro_batches(self) -> None:
        """Implement `gosgd.between_micro_batches`."""
        self.snapshots.raise_if_consensus_loaded("a step")
        if not self._can_merge_early() or self._rule is not None or self.job.shard is not None:
            return
        if is_capturing() or self._lr_scaling.is_in_step:  # an update does not wait for a copy from its own closure
            return
        clock = self.job.clock
        clock.end_micro_batch()
        self.flat.check()
        self.flat.before_write()
        with clock.recorder.during("exchange"):
            self.exchange_within_step()
        clock.begin_micro_batch()

    def _before_update(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self.snapshots.raise_if_consensus_loaded("a step")
        if self._can_merge_early():
            self.job.clock.wait_for_turn()
            self.flat.check()
            if find_closure(args, kwargs) is None:  # a closure has not run yet, so waiting would leave the GPU idle
                self._copier.backend.wait_for_last_step()
            start_time = self.job.clock.now()
            with self.job.clock.recorder.during("exchange"):
                self.merge_before_update()
            if self._rate_tuner is not None:
                self._rate_tuner.meter.add_exchange_time(self.job.clock.now() - start_time)
            for group in self._tensor_groups.groups:
                group.merge_before_update()

    def step(self) -> None:
        self._lr_scaling.end_step()
        if self._rule is not None:
            self._rule.runner.end_step(self.steps)
        super().step()
        self._lr_scaling.prepare_replay(self.lr_factor)
        self._warn_if_lr_unscaled()

    def _warn_if_lr_unscaled(self) -> None:
        self._lr_scaling.end_search()
        lr_factor = self._compensation.lr_factor
        if abs(lr_factor - 1) > _LR_FACTOR_TOLERANCE and not self._lr_scaling.optimizers:
            self._unscaled_steps += 1
            if self._unscaled_steps == _STEPS_TO_WARN:
                log.warning(
                    "worker %d: the effective learning rate of the consensus model is %.2f times that of DDP, and"
                    " cannot be corrected without the optimizer; call exchange.overlap(optimizer), or set"
                    " compensate=False",
                    self.me.rank,
                    1 / lr_factor,
                )

    # ---- weights that the script loads

    def _weights_ready(self) -> None:
        super()._weights_ready()
        if self.tracer.on:  # a trace holds only one vector
            self.added.exchanges_added_tensors = False
        if self.loads.watch is not None:
            self.loads.watch.added_tensors = self._tensor_groups.values_by_name

    def _adopt_loads(self, loads: dict[int, bool], is_last: bool) -> list[int]:
        assert self.loads.watch is not None
        if spans := [self.flat.spans[index] for index in sorted(loads) if loads[index]]:
            self.payload.load_filter.add(spans, self.steps)
        if names := self.loads.watch.take_added_loads():
            for group in self._tensor_groups.exchanges:
                parts = zip(group.flat.tensors, group.flat.spans, strict=True)
                if spans := [span for tensor, span in parts if tensor.name in names]:
                    group.payload.load_filter.add(spans, self.steps)
        if is_last:
            super()._adopt_loads(loads, is_last)
        return list(loads)

    # ---- an update rule, which can change gradients and merges, but not push-sum weights

    def start(self, steps: int = 0, interrupted: Callable[[], bool] = lambda: False) -> bool:
        """Join the job, then initialize the update rule from the initial weights; see `PeerExchange.start`."""
        received_weights = super().start(steps, interrupted)
        if self._rule is not None:
            self._rule.prepare()
        return received_weights

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | ({} if self._rule is None else {"rule": self._rule.state_dict()})

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        if self._rule is not None:
            self._rule.load_state_dict(state.get("rule"))

    # ---- tensors created or unfrozen during training, which use separate exchanges

    def _join_new_groups(self) -> None:
        if self.added.exchanges_added_tensors:
            self._tensor_groups.join_announced_groups()

    def _groups_with_weights(self) -> list[VectorGossip]:
        return [group.exchange for group in self._tensor_groups.groups if not group.is_waiting]

    def check_weights(self) -> bool:
        check_results = [super().check_weights(), *(group.check_weights() for group in self._groups_with_weights())]
        return all(check_results)

    def _answer(self) -> None:
        self._join_new_groups()
        for group in self._tensor_groups.groups:
            group.answer()
        super()._answer()

    def _count_sent_bytes(self) -> int:
        return sum(exchange.payload.sent_bytes for exchange in (self, *self._tensor_groups.exchanges))

    def stats(self) -> dict[str, float | None]:
        recoveries = max(exchange.guard.recovery.count for exchange in (self, *self._tensor_groups.exchanges))
        stats = super().stats()
        for group_stats in (group.stats() for group in self._tensor_groups.exchanges):
            stats["merged_bytes"] = (stats["merged_bytes"] or 0) + (group_stats["merged_bytes"] or 0)
        return stats | {"recoveries": recoveries, "lr_factor": self._lr_scaling.applied}

    @contextlib.contextmanager
    def consensus_weights(self) -> Iterator[list[int]]:
        with super().consensus_weights() as ranks, contextlib.ExitStack() as stack:
            if self.snapshots.averaged:
                for group in self._groups_with_weights():
                    stack.enter_context(group.consensus_weights())
            yield ranks

    def copy_weights(self) -> list[Tensor]:
        return [*super().copy_weights(), *(group.copy_weights()[0] for group in self._tensor_groups.exchanges)]

    def load_weights(self, vectors: Sequence[Tensor]) -> None:
        for exchange, vector in zip((self, *self._tensor_groups.exchanges), vectors, strict=True):
            VectorGossip.load_weights(exchange, [vector])

    # ---- shutdown

    def _leave(self, timeout_s: float) -> bool:
        self._join_new_groups()
        is_last = self._leave_and_share_final_model(super()._leave, timeout_s)
        for group in self._tensor_groups.exchanges:
            group.leave_after_leader(is_last, timeout_s)
        if is_last:
            self._tensor_groups.check_all_bound()
        return is_last

    def _release_parts(self) -> None:
        self._lr_scaling.close()
        for group in self._tensor_groups.exchanges:
            group.departure.release(last=False)
        if self._rule is not None:
            self._rule.runner.close()

    def abandon(self) -> None:
        for group in self._tensor_groups.exchanges:
            group.abandon()
        super().abandon()
