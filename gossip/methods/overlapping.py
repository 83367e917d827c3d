"""Base of the synchronous methods with `exchange.overlap_steps` and `exchange.blocks`."""

from __future__ import annotations

from collections.abc import Callable
from fractions import Fraction
from functools import cached_property
from pathlib import Path
from typing import Any

import torch.distributed as dist

from gosgd.gossip.communication_matrices import MixingRule
from gosgd.gossip.methods.collective import Collective
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.runtime.devices.transfer_pipeline import needs_pipeline
from gosgd.gossip.schedules.delayed_mixing import DelayedMixing, PendingTransfer
from gosgd.gossip.schedules.neighbour_exchange import communicates_via_cpu
from gosgd.gossip.schedules.streaming import blocks_by_lead
from gosgd.gossip.weights.sharded_replicas import Shard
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
    if options.trace != "off":
        _check_traceable(options)


def _check_traceable(options: MethodConfig) -> None:
    if options.exchange_delay():
        raise UserError(
            "got a trace with overlap_steps, expected trace: off or overlap_steps: 0; gosgd replay multiplies the"
            " current weights by each matrix, and cannot apply a delayed exchange"
        )
    if (blocks := options.streamed_blocks()) > 1:
        raise UserError(
            f"got a trace with blocks={blocks}, expected trace: off or blocks: 1; gosgd replay multiplies all weights"
            " by each matrix, and cannot apply it to one block"
        )


class Overlapping(Collective):
    """Base class of synchronous methods that can average weights block by block, and in the background."""

    _mixing: DelayedMixing | None = None
    """Runs weight exchanges in the background. None before `start`, or if `overlap_steps` is 0."""
    _saved_transfer: dict[str, Any] | None = None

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
        rate = 0 if self._streamed_rule is None else self._streamed_rule.rate
        return blocks_by_lead(self.flat.dimension, self.options.streamed_blocks(), rate)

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

    def record(self, folder: Path, updates: bool, job_step: Callable[[], int] | None = None) -> None:
        _check_traceable(self.options)
        super().record(folder, updates, job_step)

    def _weights_ready(self) -> None:
        super()._weights_ready()
        if (group := self.side_groups.get("overlap")) is not None and self._mixing is None:
            # NCCL connects lazily in a group's first operation, so warm up with a collective that all ranks join.
            dist.all_reduce(self.flat.vector.new_zeros(1), group=group)
            in_thread = communicates_via_cpu(group, self.flat.vector.device)
            pipelined = not in_thread or self.job.clock.simulated or needs_pipeline(self.flat.vector, group)
            self._mixing = DelayedMixing(self.flat, in_thread, self._block_slices, pipelined)
        self._restore_transfer()

    # ---- Training steps

    def _start_transfer(self, report: Callable[[], None], **fields: Any) -> None:
        """Finish a block's background exchange and start its next. The `report` callback counts the bytes sent."""
        transfer = PendingTransfer(self.steps + self._overlap_steps, **fields)
        self._advance_transfer(transfer, transfer.lead)
        transfer.simulated_ends = self.job.clock.in_background(report)
        self._apply_transfer(only_if_due=True)  # wait for other blocks only now, so that the link does not idle

    @property
    def _in_flight(self) -> dict[int, PendingTransfer]:
        return {} if self._mixing is None else self._mixing.in_flight

    def _apply_transfer(self, only_if_due: bool = False) -> None:
        for lead, transfer in list(self._in_flight.items()):
            if self.steps >= transfer.due or not only_if_due:
                self._advance_transfer(None, lead)

    def _advance_transfer(self, next_transfer: PendingTransfer | None, lead: int) -> None:
        assert self._mixing is not None
        finished_transfer = self._in_flight.get(lead)
        self._mixing.advance(next_transfer, lead)
        if finished_transfer is not None:
            block = self._block_slices[lead]
            self.job.clock.wait_for_background(finished_transfer.simulated_ends, self.flat.vector[block].nbytes)
            self.flat.write_back(block)
            self._transfer_applied(finished_transfer)

    def _transfer_applied(self, transfer: PendingTransfer) -> None:
        """Hook called after the result of a background exchange has been applied to the weights."""

    def average(self) -> None:
        """Average all models. A background exchange is applied first, or it would later make them differ again."""
        self._apply_transfer()
        super().average()

    # ---- Checkpointing

    def state_dict(self) -> dict[str, Any]:
        """Wait for the running background exchange, and return its result for a checkpoint without applying it."""
        if self._mixing is None:
            state = dict(self._saved_transfer or {})
        elif state := self._mixing.state_dict():
            state["overlap_owner"] = self._state_owner_key
        if network_state := self.job.clock.network_state():
            state[_NETWORK_KEY] = network_state
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore this worker's `state_dict`. After `start` this is a collective, so all workers must call it."""
        super().load_state_dict({key: state[key] for key in state if key not in (*_STATE_KEYS, _NETWORK_KEY)})
        self._load_transfer(state)

    def _load_transfer(self, state: dict[str, Any]) -> None:
        if _NETWORK_KEY in state:
            self.job.clock.load_network_state(state[_NETWORK_KEY])
        self._saved_transfer = {key: state[key] for key in _STATE_KEYS if key in state}
        if self.status.started:
            self._restore_transfer()

    @property
    def _state_owner_key(self) -> list[int]:
        block_layout = [number for lead, block in self._block_slices.items() if lead for number in (lead, block.stop)]
        return [self.job.rank, self.job.workers, self.steps, *block_layout]

    def _restore_transfer(self) -> None:
        """Restore a checkpointed background exchange only if all workers can, or the mean weights would shift."""
        saved_state, self._saved_transfer = self._saved_transfer, None
        if self._mixing is None:
            transfer_is_lost = bool(saved_state)
        else:
            may_have_transfer = self.steps > 0 if saved_state is None else bool(saved_state)
            is_usable = saved_state is not None and saved_state.get("overlap_owner") == self._state_owner_key
            num_needed, num_usable = self.sum([may_have_transfer, is_usable])
            self._mixing.load_state_dict(saved_state if saved_state and num_usable == self.job.workers else {})
            transfer_is_lost = num_needed > 0 and num_usable < self.job.workers
        if transfer_is_lost and self.job.rank == 0:
            self._show(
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
        if mixing is not None and dist.is_initialized() and not communicates_via_cpu(group, self.flat.vector.device):
            dist.distributed_c10d._abort_process_group(group)  # an NCCL kernel would wait for a failed peer
        super().abandon()

    def _close_mixing(self) -> None:
        if self._mixing is not None:
            self._mixing.close()
            self._mixing = None
