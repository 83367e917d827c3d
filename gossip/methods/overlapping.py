"""Base of the synchronous methods with `blocks`, `overlap_steps` and `compress`, and their one exchange path."""

from collections.abc import Sequence
from fractions import Fraction
from functools import cached_property, partial
from typing import Any

import torch.distributed as dist
from torch import Tensor

from gosgd.gossip.communication_matrices import Mix, MixingRule
from gosgd.gossip.methods.collective import Collective, CollectiveSnapshots
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.methods.overlapping_config import OverlappingConfig, keeps_overwrites
from gosgd.gossip.rules.execution.rule_mixing import RuleMixing
from gosgd.gossip.runtime.devices.transfer_pipeline import needs_pipeline
from gosgd.gossip.schedules.block_mixing import BlockMixing, PendingTransfer
from gosgd.gossip.schedules.delayed_mixing import DelayedMixing
from gosgd.gossip.schedules.neighbour_exchange import communicates_via_cpu
from gosgd.gossip.schedules.streaming import blocks_by_lead
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.gossip.weights.weight_means import summation_dtype
from gosgd.utils.errors import UserError

_STATE_KEYS = ("overlap_owner", "overlap_transfer", "overlap_result", "overlap_buffers")
_NETWORK_KEY = "simulated_network"


def check_overlap(options: MethodConfig, rate: Fraction | float) -> None:
    """Reject `overlap_steps` if it exceeds the exchange period (1 / `rate`), and a trace with it or `blocks`."""
    overlap_steps = options.exchange_delay()
    if overlap_steps * rate > 1:
        raise UserError(
            f"got overlap_steps={overlap_steps}, expected at most {1 // rate}, because an exchange must end before the"
            f" next one starts; lower overlap_steps, or use tau={overlap_steps}"
        )
    if options.trace != "off" and (obstacle := _find_trace_obstacle(options)):
        raise UserError(obstacle)


def _find_trace_obstacle(options: MethodConfig) -> str | None:
    if options.exchange_delay():
        return (
            "got a trace with overlap_steps, expected trace: off or overlap_steps: 0; gosgd replay multiplies the"
            " current weights by each matrix, and cannot apply a delayed exchange"
        )
    if (blocks := options.streamed_blocks()) > 1:
        return (
            f"got a trace with blocks={blocks}, expected trace: off or blocks: 1; gosgd replay multiplies all weights"
            " by each matrix, and cannot apply it to one block"
        )
    if isinstance(options, OverlappingConfig) and options.message_compression():
        return "got a trace with compress, expected only one of them: gosgd replay cannot compress"
    return None


class GlobalSnapshots(CollectiveSnapshots):
    """With `evaluate: global`, the consensus is the rule's global weights, which all workers already have."""

    _exchange: Overlapping

    def global_weights(self) -> Tensor | None:
        """Return a copy of the global parameters, with this worker's buffers and any weights that were just loaded."""
        exchange, flat = self._exchange, self._exchange.flat
        if exchange._rules is None or not exchange.options.evaluates_global_weights():
            return super().global_weights()
        weights = flat.vector.clone()
        with flat.replaced(weights):  # swaps, so `weights` gets what the runners write
            for runner in exchange._rules.runners.values():
                runner.load_global_weights()
        for index, has_changed in exchange._unsettled_loads().get("loads", {}).items():
            if has_changed:
                weights[flat.spans[index]] = flat.vector[flat.spans[index]]
        return weights

    def publish_global_weights(self) -> list[int]:
        """Like `publish`, but only buffers are averaged. Return the step of each block's last outer update."""
        exchange, weights, error = self._exchange, self.global_weights(), self.error_before_exchange()
        assert weights is not None and error is not None
        if len(buffers := weights[exchange.flat.parameter_size :]):
            mean = exchange._mean_in_step(buffers.clone())
            buffers.copy_(mean.where(mean.isfinite(), buffers))  # the sum of a mask may overflow
        self._keep(weights if exchange.evaluates() else weights.cpu(), error)
        rule, start = exchange.options.exchanges(exchange.job.workers)[0], exchange._rule_start_step
        return [
            next((step for step in range(exchange.steps, start, -1) if rule.due(step - 1 + lead)), start)
            for lead in exchange._blocks_of(exchange.flat.whole(weights).shape.numel())
        ]


class Overlapping(Collective):
    """Base class of synchronous methods that can average weights block by block, compressed, and in the background.

    A method only plans each block's transfer, in `_plan_transfer`. A `BlockMixing` carries it out.
    """

    snapshots_class = GlobalSnapshots
    _saved_transfer: dict[str, Any] | None = None
    _saved_rule_state: dict[str, Any] | None = None
    _rule_start_step = 0  # when the state was last initialized

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.tracer.obstacle = _find_trace_obstacle(self.options)

    @cached_property
    def _rules(self) -> RuleMixing | None:
        """Runs the update rule and the compressor, if there are any."""
        options = self.options
        if not isinstance(options, OverlappingConfig) or (rule := options.block_rule()) is None:
            return None
        return RuleMixing(
            rule,
            options.message_compression(),
            self.flat,
            self._block_slices,
            self.job,
            self.seed,
            self._start_all_reduce,
            lambda line: self.show(line),
        )

    @cached_property
    def _mixing(self) -> BlockMixing:
        """`start` replaces the default with a `DelayedMixing` if plain averages overlap."""
        return self._rules or BlockMixing()

    @cached_property
    def _overlap_steps(self) -> int:
        return self.options.exchange_delay()

    @cached_property
    def _streamed_rule(self) -> MixingRule | None:
        """The rule that says when a round of blocks ends, or None if the weights are exchanged in one piece."""
        if self.options.streamed_blocks() == 1:
            return None
        rule = self.options.exchanges(self.job.workers)[0]
        return rule if rule.rate else None

    @cached_property
    def _block_slices(self) -> dict[int, slice]:
        """A rule gets this process's part of the unsharded blocks, so that sharding does not change its results."""
        flat = self.flat
        if not (self.job.shard and isinstance(self.options, OverlappingConfig) and self.options.block_rule()):
            return self._blocks_of(flat.dimension)
        parts = {
            lead: slice(flat.local_index(block.start), flat.local_index(block.stop))
            for lead, block in self._blocks_of(flat.whole(flat.vector).shape.numel()).items()
        }
        return {lead: part for lead, part in parts.items() if part.start < part.stop or lead == 0}  # 0 ends a round

    def _blocks_of(self, dimension: int) -> dict[int, slice]:
        rate = 0 if self._streamed_rule is None else self._streamed_rule.rate
        return blocks_by_lead(dimension, self.options.streamed_blocks(), rate)

    def _lead_at(self, step: int) -> int:
        """Return the lead that a block must have to be due after this zero-based step."""
        return 0 if self._streamed_rule is None else self._streamed_rule.next_due(step) - step

    @classmethod
    def create_side_groups(cls, options: MethodConfig, shard: Shard, workers: int) -> dict[str, dist.ProcessGroup]:
        """Give background transfers a separate process group, so that other collectives do not queue behind them."""
        if not options.exchange_delay():
            return {}
        # NCCL runs asynchronous operations on the group's own stream, where they would wait for the model's kernels.
        return {"overlap": shard.group_with_replicas(workers, timeout=options.collective_timeout(), high_priority=True)}

    def _weights_ready(self) -> None:
        if self.loads.adopt is None and ((rules := self._rules) is not None or "overlap" in self.side_groups):
            self.loads.adopt = self._adopt_loads
            # The result of a delayed average sums to zero over the workers.
            self.loads.keeps_overwrites = rules is None or keeps_overwrites(rules.rule, rules.compression)
        super()._weights_ready()
        if (group := self.side_groups.get("overlap")) is not None and not isinstance(self._mixing, DelayedMixing):
            # NCCL connects lazily in a group's first operation, so warm up with a collective that all ranks join.
            dist.all_reduce(self.flat.vector.new_zeros(1), group=group)
            if self._rules is None:
                in_thread = communicates_via_cpu(group, self.flat.vector.device)
                pipelined = not in_thread or self.job.clock.simulated or needs_pipeline(self.flat.vector, group)
                self._mixing = DelayedMixing(self.flat, in_thread, self._block_slices, pipelined)
        self._restore_transfer()

    def _start_rules(self) -> None:
        """Initialize or restore the rule and the compressor. A method calls this at the end of `_weights_ready`."""
        if (rules := self._rules) is not None:
            if len(names := set(self.gather(rules.compression.name if rules.compression else "none"))) > 1:
                raise UserError(f"got compress={' and '.join(sorted(names))} on the workers, expected the same on all")
            group = self.side_groups.get("overlap", self.group)
            rules.connect(self.steps, group, self.side_groups.get("agreement"), overlaps=self._overlap_steps > 0)
        self._restore_rules()

    # ---- Training steps

    def _exchange_due_block(self) -> None:
        """Start the exchange of the block that is due after this step, and apply those whose overlap ends."""
        if self._rules is not None:
            self._rules.end_step(self.steps - 1)
        lead = self._lead_at(self.steps - 1)
        if lead in self._block_slices and (transfer := self._plan_transfer(lead)) is not None:
            self._advance_transfer(transfer, lead)
            transfer.simulated_ends = self.job.clock.in_background(partial(self._mixing.start, transfer))
            self._transfer_started(transfer)
        self._apply_transfer(only_if_due=True)  # wait for other blocks only now, so that the link does not idle

    def _plan_transfer(self, lead: int) -> PendingTransfer | None:
        """Override this to describe a block's exchange, if a round ends `lead` steps from now."""
        return None

    def _restart_tensors(self, indices: Sequence[int]) -> None:
        if isinstance(self._mixing, DelayedMixing):
            self._mixing.cancel([self.flat.spans[index] for index in indices])
        elif self._rules is not None:
            for runner in self._rules.runners.values():
                runner.restart_tensors(indices, self._mean_in_step)

    def _apply_transfer(self, only_if_due: bool = False) -> None:
        for lead, transfer in list(self._mixing.in_flight.items()):
            if self.steps >= transfer.due or not only_if_due:
                self._advance_transfer(None, lead)

    def _advance_transfer(self, next_transfer: PendingTransfer | None, lead: int) -> None:
        finished_transfer = self._mixing.in_flight.get(lead)
        self._mixing.advance(next_transfer, lead)
        if finished_transfer is not None:
            block = self._block_slices[lead]
            nbytes = (block.stop - block.start) * self.flat.vector.element_size()
            self.job.clock.wait_for_background(finished_transfer.simulated_ends, nbytes)
            self._transfer_applied(finished_transfer)

    def _transfer_started(self, transfer: PendingTransfer) -> None:
        """Hook for the method's counters."""

    def _transfer_applied(self, transfer: PendingTransfer) -> None:
        """Hook called after the result of an exchange has been applied to the weights."""

    def average(self) -> None:
        """Average all models. A background exchange is applied first, or it would later make them differ again."""
        self.loads.settle(ends_step=False)
        self._apply_transfer()
        super().average()

    # ---- Checkpointing

    def state_dict(self) -> dict[str, Any]:
        """Return the rule's state. Wait for the background exchanges, and add their results without applying them."""
        if not isinstance(self._mixing, DelayedMixing):
            state = dict(self._saved_transfer or {})
        elif state := self._mixing.state_dict():
            state["overlap_owner"] = self._state_owner_key
        if self._rules is not None:
            state["rule"] = self._rules.state_dict() if self.status.started else self._saved_rule_state
        if network_state := self.job.clock.network_state():
            state[_NETWORK_KEY] = network_state
        return state | self._unsettled_loads()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore this worker's `state_dict`. After `start` this is a collective, so all workers must call it."""
        own_keys = (*_STATE_KEYS, _NETWORK_KEY, "rule", "loads")
        super().load_state_dict({key: state[key] for key in state if key not in own_keys})
        self._load_transfer(state)

    def _load_transfer(self, state: dict[str, Any]) -> None:
        self._restore_loads(state)
        if _NETWORK_KEY in state:
            self.job.clock.load_network_state(state[_NETWORK_KEY])
        self._saved_transfer = {key: state[key] for key in _STATE_KEYS if key in state}
        self._saved_rule_state = state.get("rule")
        if self.status.started:
            self._restore_transfer()
            self._restore_rules()

    def _constant_op(self) -> Mix | None:
        """Override this to return the matrix with which a rule's state must have been saved, if it is known."""
        return None

    def _restore_rules(self) -> None:
        """Restore the `UpdateRule` state only if all workers can, since rules may rely on its sum over the workers."""
        saved_state, self._saved_rule_state = self._saved_rule_state, None
        if (rules := self._rules) is None:
            if saved_state is not None and self.job.rank == 0:
                self.show(
                    "warning: the job resumes without its rule or compressor, and so without their state, error"
                    " feedback and exchanges in flight"
                )
            return
        if self.steps == 0:
            if saved_state is not None and saved_state.get("step") != 0:
                raise UserError(
                    "got a rule's state from load_state_dict at step 0, where it would be discarded; expected"
                    " exchange.start(steps), with the value of exchange.steps that was saved with it"
                )
            return
        (num_missing,) = self.sum([not rules.can_restore(saved_state, self._constant_op())])
        if self.job.workers > 1 and rules.lacks_ranges(None if num_missing else saved_state):
            self._apply_transfer()
            for runner in rules.runners.values():
                runner.start_compression(self._mean_of)
        if saved_state is not None and not num_missing:
            rules.restore(saved_state)
            return
        self._rule_start_step = self.steps
        if rules.rule.needs_equal_start and self.job.workers > 1:
            self._apply_transfer()
            for runner in rules.runners.values():
                runner.start_from_mean(self._mean_of)
        if self.job.rank == 0:
            self.show(
                f"warning: the rule's state is initialized again at step {self.steps}, with no error feedback or"
                f" exchange in flight, because {num_missing} workers have no saved state for this rule, topology and"
                " number of workers and blocks, and for this sharding"
            )

    def _mean_of(self, vector: Tensor) -> Tensor:
        return self._all_reduce_mean(vector.to(summation_dtype(vector.dtype)), "the initial weights").to(vector.dtype)

    @property
    def _state_owner_key(self) -> list[int]:
        block_layout = [number for lead, block in self._block_slices.items() if lead for number in (lead, block.stop)]
        return [self.job.rank, self.job.workers, self.steps, *block_layout]

    def _restore_transfer(self) -> None:
        """Restore a checkpointed background exchange only if all workers can, or the mean weights would shift."""
        saved_state, self._saved_transfer = self._saved_transfer, None
        if not isinstance(self._mixing, DelayedMixing):
            transfer_is_lost = bool(saved_state)
        else:
            may_have_transfer = self.steps > 0 if saved_state is None else bool(saved_state)
            is_usable = saved_state is not None and saved_state.get("overlap_owner") == self._state_owner_key
            num_needed, num_usable = self.sum([may_have_transfer, is_usable])
            self._mixing.load_state_dict(saved_state if saved_state and num_usable == self.job.workers else {})
            transfer_is_lost = num_needed > 0 and num_usable < self.job.workers
        if transfer_is_lost and self.job.rank == 0:
            self.show(
                f"warning: the job resumes at step {self.steps} without any overlapped exchange that was in flight; to"
                " keep it, each worker must load its own exchange state, with the same step, number of workers,"
                " overlap_steps and blocks"
            )

    # ---- Shutdown

    def _leave_group(self) -> bool:
        self._close_mixing()
        return super()._leave_group()

    def abandon(self) -> None:
        mixing, group = self._mixing, self.side_groups.get("overlap")  # keep the buffers alive until the device is idle
        self._close_mixing()
        self._drop_group()  # aborts all process groups, unless the user's script created them
        if group is not None and dist.is_initialized() and not communicates_via_cpu(group, self.flat.vector.device):
            dist.distributed_c10d._abort_process_group(group)  # an NCCL kernel would wait for a failed peer
        super().abandon()
        del mixing

    def _close_mixing(self) -> None:
        self._mixing.close()
        self._mixing = BlockMixing()
