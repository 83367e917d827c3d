"""The forward and backward passes of a script, and the all-reduces of their gradients."""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

import torch
from torch import Tensor, nn

from gosgd.extras.run import deviations
from gosgd.extras.run.batch_contents import leading_size, tensors_in
from gosgd.extras.run.call_places import place_of
from gosgd.extras.run.collectives.call import CPU, CollectiveCall
from gosgd.extras.run.collectives.operations import GroupState, ScriptWork
from gosgd.extras.run.journal.calls import ModuleCall
from gosgd.extras.run.journal.frames import OPEN
from gosgd.extras.run.journal.layouts import MISSING
from gosgd.extras.run.journal.recorder import is_tracing
from gosgd.extras.run.strategy import Forward
from gosgd.extras.run.synchronous.balancing.accumulated_batches import AccumulatedBatches
from gosgd.extras.run.synchronous.balancing.division import MovedWorkError
from gosgd.extras.run.synchronous.balancing.local_gradients import EarlyChange, LocalGradients
from gosgd.extras.run.synchronous.balancing.rows.compilations import compilation_seconds
from gosgd.extras.run.synchronous.balancing.rows.memory import Room
from gosgd.extras.run.synchronous.balancing.rows.moved_rows import MovedRows
from gosgd.extras.run.synchronous.restart.context import RankContext
from gosgd.extras.run.synchronous.restart.member import ScriptMember
from gosgd.extras.run.synchronous.restart.state_machine import Role
from gosgd.extras.run.synchronous.step.empty_pass import make_empty_pass
from gosgd.extras.run.synchronous.step.models import DDPModel
from gosgd.extras.run.trees import tensors_of_output
from gosgd.utils.safeguard import Safeguard

_SETUP_S, _SETUP_S_PER_TENSOR = 0.2, 0.03
"""The assumed seconds of an experiment beside its computation, in all and for each parameter tensor.

It watches each operation in Python. For Llama, ViT and ResNet that takes 8 to 16 ms of CPU time for a tensor, and the
owner may have a slow CPU.
"""
_OBSERVED_STEPS = 2
"""The steps before a process measures its free memory. The first one creates the state of the optimizer."""


class Passes:
    """Follows the passes of one process, and skips those that it only replays.

    Attributes:
        forwarded: the models that have had a forward pass since the last backward pass.
        hook_model: the model whose communication hook is running.
    """

    def __init__(self, context: RankContext, member: ScriptMember) -> None:
        self._machine = context.machine
        self._ranks = ranks = context.ranks
        self._group = context.group
        self._models = context.models
        self._replay = context.replay
        self._run = run = context.run
        self._division = division = context.division
        self._clock = context.clock
        self._member = member
        self._faults = member.faults
        self.forwarded: list[DDPModel] = []
        self.is_in_forward = False
        self._with_unsent_buffers: list[DDPModel] = []
        self._is_in_further_batch = self._is_finish_queued = self._is_cut_due = False
        self._first_place = self._own_steps = 0
        self._room: Room | None = None
        self._is_ordering_buckets = False
        self._local_gradients = LocalGradients()
        self.rows = MovedRows(
            ranks, division, self._group, member.ledger, self._clock, self._replay.unwatched, run.log_once
        )
        self.accumulated_batches = AccumulatedBatches(ranks, division, self._group, member.ledger, run.log)
        self.hook_model: DDPModel | None = None

    def add_model(self, ddp: Any, state: GroupState) -> None:
        """Follow a new DDP, whose gradients go through the process group with a state."""
        group, member = self._group, self._member
        if self._machine.is_followed:
            self._first_place = 0
            self._machine.on_new_model()
        if self._machine.trains:
            self.rows.begin_other_model()
            self._division.begin_other_model()
        model = self._models.add(ddp, state.name)
        group.device = ddp.device if state.uses_gpus else CPU
        group.timeout_s, group.options = state.timeout_s, state.options
        self._replay.add_model(model)
        if not model.number:
            member.joining.prepare_training()
        self._read_buckets(model)
        self._clock.measure_on(ddp.device)
        self._room, self._own_steps = Room(ddp.device), 0
        self._division.note_room(0.0)
        batch_norms = (one for one in ddp.module.modules() if isinstance(one, nn.modules.batchnorm._BatchNorm))
        self._division.has_batch_norm |= any(one.training for one in batch_norms)

    def _read_buckets(self, model: DDPModel) -> None:
        if self._group.device != CPU and (ddp := model.ddp()) is not None:
            model.restoration.read_layout(ddp)

    # ---- forward passes

    def forward(self, model: DDPModel, ddp: Any, inputs: Any, frame: FrameType) -> Forward:
        """Begin a forward pass with gradients, and a step if it is the first. Return whether and how it is computed."""
        if self._is_in_further_batch:
            self.is_in_forward = True
            return Forward(end=functools.partial(self._end_forward, model, None, contextlib.ExitStack()))
        self._member.joining.check_membership()
        self.check_local_gradients()
        if not self.forwarded:
            self._replay.batches.begin_batch()
            if self._machine.has_updated and self._is_first_place(frame):
                self._begin_step()
            self._division.count_batch(leading_size(inputs))
        model.is_used = True
        may_sum = self._machine.role in (Role.REJOINING, Role.TRAINING)
        if may_sum and not model.has_static_graph and model.lacks_buckets(self._ranks):
            self._order_buckets(model)
        if not model.is_warm:
            self._machine.on_passes_planned(needs_real_passes=True)
        self.forwarded.append(model)
        self._replay.begin_pass()
        # Lightning's step logs, so its calls are skipped and taken below it.
        is_lightning = hasattr(model.module, "training_step")
        call = None if is_lightning or is_tracing() else self._replay.calls.begin(model.module, inputs, is_pass=True)
        self.is_in_forward = call is None or call.output is MISSING
        if call is not None and call.output is not MISSING:
            return Forward(is_skipped=True, output=call.output)
        if self._machine.skips_work:
            model.pause_sync(ddp)  # DDP would otherwise expect the backward pass, and sum the next one
        changes = contextlib.ExitStack()
        if self.rows.is_active and getattr(model.module, "automatic_optimization", True):
            self.rows.sums.begin_forward(model, ddp)
            if not is_lightning:
                changes.enter_context(self.rows.taking_calls(model))
        return Forward(end=functools.partial(self._end_forward, model, call, changes))

    def evaluate(self, model: DDPModel, inputs: Any) -> Forward:
        """Begin a forward pass without gradients. In a replay, return its output from the journal."""
        if hasattr(model.module, "training_step") or self._is_in_further_batch or is_tracing():
            return Forward()
        calls = self._replay.calls
        call = calls.begin(model.module, inputs, is_pass=not self._machine.has_updated)
        if call.output is not MISSING:
            return Forward(is_skipped=True, output=call.output)
        return Forward(end=functools.partial(self._end_call, call))

    def _end_call(self, call: ModuleCall, output: Any) -> None:
        with self._replay.unwatched:
            self._replay.calls.end(call, MISSING if output is None else output)

    def _order_buckets(self, model: DDPModel) -> None:
        """Take DDP past its first iteration. A script that has loaded its own checkpoint may have no step to repeat."""
        gradients = [one.grad for one in model.synchronized]
        self._is_ordering_buckets = self.is_in_forward = True
        try:
            with self._faults.backward_pass():
                make_empty_pass([model])
            model.count_all_reduce()
            model.rebuild_buckets()
        finally:
            self._is_ordering_buckets = False
        for parameter, gradient in zip(model.synchronized, gradients, strict=True):
            parameter.grad = gradient

    def _is_first_place(self, frame: FrameType) -> bool:
        """Return whether a step can begin here. With several models, an earlier forward pass may still be needed."""
        if len(self._models) == 1:
            return True
        self._first_place = self._first_place or place_of(frame)
        return self._first_place == place_of(frame)

    def _begin_step(self) -> None:
        machine, member, models = self._machine, self._member, self._models
        was_skipped = machine.skips_work and machine.is_behind
        self.is_in_forward = True
        self._with_unsent_buffers, self._is_finish_queued = [], False  # a backward pass may have raised an error
        member.begin_step()
        is_warm = all(one.is_warm for one in models if one.is_used)
        if machine.is_behind:
            machine.on_passes_planned(needs_real_passes=not is_warm or self._replay.needs_graphs)
        if not machine.skips_work:
            self._replay.forget_gradients()
        if machine.skips_work and was_skipped:  # all that follows is as the last step has left it
            self._division.forget_work()
            return
        may_move = all(one.takes_further_passes for one in models)
        self.rows.end_step()
        if machine.trains:
            member.joining.check_extra_worker()
            self._measure_room()
            self._division.setup_s = self._setup_seconds()
            self._division.begin_step(self._group.members, may_move)
            self.accumulated_batches.move()
            member.joining.check_membership()
        else:
            self._division.forget_work()
            member.ledger.clear()
        is_current_step = machine.role in (Role.TRAINING, Role.REJOINING)
        self.rows.begin_step(machine.updates, machine.trains, is_current_step)
        self.rows.is_active &= may_move

    def _setup_seconds(self) -> float:
        """Estimate `Report.setup_s`. The parts need about the compilations that the whole batch has needed."""
        tensors = sum(len(model.parameters) for model in self._models)
        return _SETUP_S + _SETUP_S_PER_TENSOR * tensors + compilation_seconds()

    def _measure_room(self) -> None:
        self._own_steps += 1
        if self._own_steps == _OBSERVED_STEPS + 1 and self._room is not None:
            with Safeguard.with_warning("the measurement of the free memory"):
                self._division.note_room(self._room.batches())

    def check_local_gradients(self) -> None:
        """Request equal parts if the script has changed gradients or weights before DDP's all-reduce.

        Raises:
            MovedWorkError: they have contained work of other ranks, and the step can be made again.
        """
        change, discarded = self._local_gradients.check()
        if discarded:
            self._member.ledger.clear([model.number for model in discarded])
        if change is None:
            return
        reason = f"the script changes {change.value}"
        self._division.request_equal_split(reason)
        if not self._member.ledger:
            return
        if change is EarlyChange.GRADIENTS and self._machine.can_save and self._run.can_start_all_again:
            raise MovedWorkError(reason)
        self._member.ledger.clear()
        line = f"step {self._machine.updates} differs from torchrun's, because {reason}; --steps equal avoids that"
        self._run.log(line, logging.WARNING, key="local-gradients")
        deviations.record(f"load balancing had moved work to other ranks, although {reason}")

    @property
    def has_journal(self) -> bool:
        """Whether a replay has a journal, and so shows the script its original losses."""
        return self._replay.journal.end != OPEN

    @property
    def may_move_rows(self) -> bool:
        """Whether rows may move in the next pass, which may begin a step."""
        division = self._division
        is_wanted = division.may_move_soon or len(self._group.members) != self._ranks.size
        return self.rows.is_active or self._ranks.is_extra_worker or (is_wanted and division.allows_rows)

    @contextlib.contextmanager
    def lightning_step(self, module: nn.Module) -> Iterator[None]:
        """Intercept a LightningModule's `forward` and that of its children in a block, so that their rows can move."""
        model = next((one for one in self._models if one.module is module), None)
        with contextlib.nullcontext() if model is None else self.rows.taking_calls(model, with_children=True):
            yield

    def prepare_manual_backward(self, ddp: Any, loss: Tensor) -> None:
        """Prepare the all-reduce of a backward pass that a LightningModule makes inside DDP's forward pass."""
        model = self._models.find(ddp)
        assert model is not None
        model.rebuild_buckets()
        self.rows.sums.begin_forward(model, ddp)
        self.rows.sums.end_forward(model, [loss])
        model.resume_sync()

    def _end_forward(
        self, model: DDPModel, call: ModuleCall | None, changes: contextlib.ExitStack, output: Any
    ) -> None:
        with self._replay.unwatched:
            changes.close()
            self.is_in_forward = False
            if self.rows.is_active and output is not None:
                self.rows.sums.end_forward(model, tensors_of_output(output))
            model.resume_sync()
            self._read_buckets(model)
            if call is not None:
                self._end_call(call, output)
            self._replay.journal.write()

    # ---- backward passes

    def backward(self, run: Callable[[], None], roots: Any, is_usual: bool) -> None:
        """Make a backward pass; see `Strategy.backward`."""
        replay = self._replay
        if self._is_in_further_batch:
            with self._watching_gradients([]), self._faults.backward_pass():
                run()
            return
        reduced = self._member.reduced = []
        if self._machine.skips_work and self.forwarded:
            replay.skip_backward(self.forwarded)
        else:
            self.check_local_gradients()
            with self._watching_gradients(reduced), self._faults.backward_pass(), replay.real_backward(roots):
                if self.rows.is_active:
                    self.rows.backward(run, tensors_in(roots), is_usual)
                else:
                    run()
                self._finish_all_reduces()
        if not self.forwarded and not reduced:  # it has not gone through DDP
            return
        replay.can_skip &= bool(self.forwarded) and not self.is_in_forward
        if not reduced:
            replay.end_pass(sums=False)
        elif not self._machine.trains:
            replay.note_local_gradients(one for model in reduced for one in model.synchronized)
        for model in reduced:
            model.count_all_reduce()
        if reduced:
            self._machine.on_all_reduce()
        self._end_batch()
        if reduced and self._machine.trains:
            with self._faults.backward_pass():
                self._member.read_reports()
            self._local_gradients.forget(reduced)  # a correction may have had passes of its own

    def _watching_gradients(self, summed: list[DDPModel]) -> contextlib.AbstractContextManager[None]:
        may_move = self._division.may_move_soon  # values need a wait for the device
        return self._local_gradients.in_backward(list(self._models), summed, with_values=may_move)

    def _end_batch(self) -> None:
        self.forwarded = []
        self._member.end_backward()

    def skip_batch(self, rows: int) -> None:
        """Count a batch of this rank that another one computes."""
        self._replay.batches.begin_batch()
        self._division.count_batch(rows)
        self._end_batch()

    @contextlib.contextmanager
    def further_batch(self) -> Iterator[None]:
        """Let the passes in a block be those of a batch that is counted elsewhere."""
        self._is_in_further_batch = True
        try:
            with self._replay.unwatched:
                yield
        finally:
            self._is_in_further_batch = False

    # ---- collective operations

    def operation_of_ddp(self, group: GroupState, call: CollectiveCall) -> ScriptWork | None:
        """Begin an operation if it is one of DDP's own, and otherwise return None."""
        model = self.hook_model or next((one for one in self._models if one.group == group.name), None)
        if model is not None and call.name == "all_reduce" and self._faults.is_in_backward:
            return ScriptWork(call) if self._is_ordering_buckets else self._all_reduce_gradients(model, call)
        if model is not None and call.name == "broadcast" and self.is_in_forward:
            model.agree_on_buckets(call, self._ranks, self._group, self._member.catch_up.has_members)
            return ScriptWork(call)
        return None

    def _all_reduce_gradients(self, model: DDPModel, call: CollectiveCall) -> ScriptWork:
        """Begin an all-reduce of DDP or of its communication hook."""
        machine = self._machine
        is_first = not self._member.reduced
        if is_first and machine.role is Role.REJOINING and not self._ranks.is_extra_worker:
            self._member.joining.rejoin_pending_all_reduce()
        if model not in self._member.reduced:
            self._member.reduced.append(model)
            self._with_unsent_buffers.append(model)
            # The job may have been restarted because this step ran out of memory beside the backups. So it runs without
            # them, and its peak then decides whether later steps have room.
            model.begin_sum(may_back_up=machine.updates != self._member.checkpoints.resumed_at)
        model.count_bucket(call)
        prepare_restore = functools.partial(model.restoration.prepare, call, is_of_hook=self.hook_model is not None)
        self._is_cut_due |= is_first
        if model.has_begun_all_buckets and not is_first:  # a GPU then copies the entries before the commit
            self._cut_journal()
        work = self._group.begin_gradients(call, model.defers, prepare_restore)
        if not model.defers:
            self._finish_all_reduces()
        elif not self._is_finish_queued:  # DDP queues its own wait after its last all-reduce, and so behind this one
            self._is_finish_queued = True
            torch.autograd.Variable._execution_engine.queue_callback(self._end_graph)
        return work

    def _end_graph(self) -> None:
        """Commit the all-reduces if DDP is about to wait for them, and not at the end of a reentrant checkpoint."""
        self._is_finish_queued = False
        if any(model.has_begun_all_buckets for model in self._member.reduced):
            self._finish_all_reduces()

    def _cut_journal(self) -> None:
        """End the pass in the journal once, and late, because a backward pass may change buffers too."""
        if self._is_cut_due:
            self._is_cut_due = False
            self._replay.end_pass(sums=True)

    def _finish_all_reduces(self) -> None:
        self._cut_journal()
        # The buffers go last, so that their copy takes no memory beside the activations.
        models, self._with_unsent_buffers = self._with_unsent_buffers, []
        deliveries = [
            deliver for model in models for deliver in model.begin_to_sync_buffers(self._group, self._ranks.rank)
        ]
        if has_sums := self._group.has_pending:
            self.rows.note_operation()
        self._group.finish()
        for deliver in deliveries:
            deliver()
        if has_sums:
            self._machine.on_all_reduce()

    def note_operation(self, call: CollectiveCall, is_for_log: bool) -> bool:
        """Tell the balancing of an operation of the script, and return whether the other ranks call it too."""
        self.rows.guard.forbid(f"calls torch.distributed.{call.name} in its pass")
        self._division.plan.communicates_in_backward |= self._faults.is_in_backward
        self.rows.note_operation()
        return self.accumulated_batches.note_operation(call, is_for_log)

    def close(self) -> None:
        """End the connections."""
        self.rows.close()
