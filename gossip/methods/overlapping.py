"""`exchange.overlap_steps`: the base of the synchronous methods that can overlap communication with computation."""

from __future__ import annotations

from collections.abc import Callable
from fractions import Fraction
from functools import cached_property
from pathlib import Path
from typing import Any

import torch.distributed as dist

from gosgd.gossip.methods.collective import Collective
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.schedules.delayed_mixing import DelayedMixing, PendingTransfer
from gosgd.gossip.schedules.neighbour_exchange import sends_from_host
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.utils.errors import UserError

_STATE_KEYS = ("overlap_owner", "overlap_transfer", "overlap_result", "overlap_buffers")


def check_overlap(options: MethodConfig, rate: Fraction | float) -> None:
    """Raise a `UserError` if the overlap does not suit a rate of exchanges per step, or the other options."""
    steps = options.exchange_delay()
    if steps * rate > 1:
        raise UserError(
            f"got overlap_steps={steps}, expected at most {1 // rate}, because an exchange must end before the next one"
            f" starts; lower overlap_steps, or use tau={steps}"
        )
    if steps and options.trace != "off":
        raise _no_trace()


def _no_trace() -> UserError:
    return UserError(
        "got a trace with overlap_steps, expected trace: off or overlap_steps: 0; gosgd replay multiplies the current"
        " weights by each matrix, and cannot apply a delayed exchange"
    )


class Overlapping(Collective):
    """Starts, applies, checkpoints and ends the transfers of `DelayedMixing`. A subclass says what they compute."""

    _mixing: DelayedMixing | None = None
    """None if exchanges are blocking, and before the start."""
    _saved_transfer: dict[str, Any] | None = None

    @cached_property
    def _overlap_steps(self) -> int:
        return self.options.exchange_delay()

    @classmethod
    def create_side_groups(cls, options: MethodConfig, shard: Shard, workers: int) -> dict[str, dist.ProcessGroup]:
        """A group runs its collectives in order, so transfers get their own, where no evaluation or script waits."""
        return {"overlap": shard.group_with_replicas(workers)} if options.exchange_delay() else {}

    def record(self, folder: Path, updates: bool, job_step: Callable[[], int] | None = None) -> None:
        """Record this worker's exchanges for `gosgd replay`, unless they are overlapped."""
        if self._overlap_steps:
            raise _no_trace()
        super().record(folder, updates, job_step)

    def _weights_ready(self) -> None:
        super()._weights_ready()
        if (group := self.side_groups.get("overlap")) is not None and self._mixing is None:
            # NCCL connects in a group's first operation, in which all ranks must take part.
            dist.all_reduce(self.flat.vector.new_zeros(1), group=group)
            self._mixing = DelayedMixing(self.flat, in_thread=sends_from_host(group, self.flat.vector.device))
        self._restore_transfer()

    # ---- steps

    def _start_transfer(self, report: Callable[[], None], **fields: Any) -> None:
        """Apply the transfer in flight, and start one with these fields. `report` tells the clock about its traffic."""
        transfer = PendingTransfer(self.steps + self._overlap_steps, **fields)
        self._advance(transfer)
        transfer.simulated_ends = self.job.clock.in_background(report)

    @property
    def _in_flight(self) -> PendingTransfer | None:
        return None if self._mixing is None else self._mixing.in_flight

    def _apply_transfer(self, only_if_due: bool = False) -> None:
        if self._in_flight is not None and (self.steps >= self._in_flight.due or not only_if_due):
            self._advance(None)

    def _advance(self, following: PendingTransfer | None) -> None:
        assert self._mixing is not None
        current = self._in_flight
        self._mixing.advance(following)
        if current is not None:
            self.job.clock.wait_for_background(current.simulated_ends)
            self.flat.write_back()
            self._transfer_applied(current)

    def _transfer_applied(self, transfer: PendingTransfer) -> None:
        """Hook called when the weights contain the result of a transfer."""

    def average(self) -> None:
        """Apply the transfer in flight, which would otherwise separate the workers again, and average."""
        self._apply_transfer()
        super().average()

    # ---- checkpoints

    def state_dict(self) -> dict[str, Any]:
        """Return the result of the transfer in flight. This waits for it, but does not apply it."""
        if self._mixing is None:
            return dict(self._saved_transfer or {})
        state = self._mixing.state_dict()
        return state | {"overlap_owner": self._owner} if state else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore this worker's `state_dict`. After the start, all workers must call this."""
        super().load_state_dict({key: value for key, value in state.items() if key not in _STATE_KEYS})
        self._load_transfer(state)

    def _load_transfer(self, state: dict[str, Any]) -> None:
        self._saved_transfer = {key: state[key] for key in _STATE_KEYS if key in state}
        if self.status.started:
            self._restore_transfer()

    @property
    def _owner(self) -> list[int]:
        return [self.job.rank, self.job.workers, self.steps]

    def _restore_transfer(self) -> None:
        """Restore the transfer on all workers or on none, because only all corrections together preserve the mean."""
        saved, self._saved_transfer = self._saved_transfer, None
        if self._mixing is None:
            is_lost = bool(saved)
        else:
            may_have_transfer = self.steps > 0 if saved is None else bool(saved)
            is_usable = saved is not None and saved.get("overlap_owner") == self._owner
            needed, usable = self.sum([may_have_transfer, is_usable])
            self._mixing.load_state_dict(saved if saved and usable == self.job.workers else {})
            is_lost = needed > 0 and usable < self.job.workers
        if is_lost and self.job.rank == 0:
            self._show(
                f"warning: the job resumes at step {self.steps} without any overlapped exchange that was in flight; to"
                " keep it, each worker must load its own exchange state, with the same step, number of workers and"
                " overlap_steps"
            )

    # ---- end

    def _leave_group(self) -> bool:
        self._close_mixing()
        return super()._leave_group()

    def abandon(self) -> None:
        """Leave immediately, also with a transfer in flight."""
        mixing, group = self._mixing, self.side_groups.get("overlap")  # keeps the memory until the device is idle
        self._close_mixing()
        self._drop_group()  # aborts all groups at once, unless they belong to the script
        if mixing is not None and dist.is_initialized() and not sends_from_host(group, self.flat.vector.device):
            dist.distributed_c10d._abort_process_group(group)  # an NCCL kernel would wait for a failed peer
        super().abandon()

    def _close_mixing(self) -> None:
        if self._mixing is not None:
            self._mixing.close()
            self._mixing = None
