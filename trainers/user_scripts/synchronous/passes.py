"""The forward and backward passes of a script, and the sums of their gradients."""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

import torch
from torch import Tensor, nn

from gosgd.trainers.user_scripts import deviations
from gosgd.trainers.user_scripts.batch_contents import leading_size, tensors_in
from gosgd.trainers.user_scripts.call_places import place_of
from gosgd.trainers.user_scripts.collectives.call import CPU, Call
from gosgd.trainers.user_scripts.collectives.operations import GroupState, ScriptWork
from gosgd.trainers.user_scripts.journal.calls import Call as ModuleCall
from gosgd.trainers.user_scripts.journal.frames import OPEN
from gosgd.trainers.user_scripts.journal.layouts import MISSING
from gosgd.trainers.user_scripts.journal.recorder import is_tracing
from gosgd.trainers.user_scripts.ranks.ranks import Ranks
from gosgd.trainers.user_scripts.safeguard import Safeguard
from gosgd.trainers.user_scripts.strategy import Forward
from gosgd.trainers.user_scripts.synchronous.balancing.division import Division, MovedWorkError
from gosgd.trainers.user_scripts.synchronous.balancing.local_gradients import LocalGradients
from gosgd.trainers.user_scripts.synchronous.balancing.rows.compilations import compilation_seconds
from gosgd.trainers.user_scripts.synchronous.balancing.rows.memory import Room
from gosgd.trainers.user_scripts.synchronous.balancing.rows.moved_rows import MovedRows
from gosgd.trainers.user_scripts.synchronous.balancing.whole_batches import WholeBatches
from gosgd.trainers.user_scripts.synchronous.restart.member import Member, StepAbandonedError
from gosgd.trainers.user_scripts.synchronous.run_records import RunRecords
from gosgd.trainers.user_scripts.synchronous.step.empty_pass import make_empty_pass
from gosgd.trainers.user_scripts.synchronous.step.models import DDPModel, Models
from gosgd.trainers.user_scripts.synchronous.step.steps import Role, Steps, after_backward
from gosgd.trainers.user_scripts.trees import tensors_of_output

_SETUP_S, _SETUP_S_PER_TENSOR = 0.2, 0.03
"""An experiment watches each operation in Python, and these grow with the parameter tensors of a model."""
_OBSERVED_STEPS = 2
"""Of a process before it judges its memory. The first one creates the state of the optimizer."""


class Passes:
    """Follows the passes of one process, and skips those that it only repeats.

    Attributes:
        hook_model: the model whose communication hook is running.
    """

    def __init__(
        self, ranks: Ranks, run: RunRecords, steps: Steps, models: Models, division: Division, member: Member
    ) -> None:
        self._ranks = ranks
        self._steps = steps
        self._models = models
        self._division = division
        self._member = member
        self._group = member.group
        self._run = run
        self._replay = member.replay
        self._first_place = self._own_steps = 0
        self._room: Room | None = None
        self._is_ordering_buckets = False
        self._local_gradients = LocalGradients()
        self.rows = MovedRows(
            ranks, division, member.group, member.ledger, member.clock, member.replay.unwatched, run.log_once
        )
        self.whole_batches = WholeBatches(ranks, division, member.group, member.ledger, run.log)
        self.hook_model: DDPModel | None = None

    def add_model(self, ddp: Any, state: GroupState) -> None:
        """Follow a new DDP, whose gradients go through the process group with a state."""
        group, member = self._group, self._member
        if self._steps.is_followed:
            self._first_place = 0
            self._steps.present.has_updated = True
        if self._steps.role is Role.TRAINS:
            self.rows.begin_other_model()
            self._division.begin_other_model()
        model = self._models.add(ddp, state.name)
        group.device = ddp.device if state.uses_gpus else CPU
        group.timeout_s, group.options = state.timeout_s, state.options
        self._replay.add_model(model)
        if not model.number:
            member.prepare_training()
        self._read_buckets(model)
        member.clock.measure_on(ddp.device)
        self._room, self._own_steps = Room(ddp.device), 0
        self._division.note_room(0.0)
        batch_norms = (one for one in ddp.module.modules() if isinstance(one, nn.modules.batchnorm._BatchNorm))
        self._division.has_batch_norm |= any(one.training for one in batch_norms)

    def _read_buckets(self, model: DDPModel) -> None:
        if self._group.device != CPU and (ddp := model.ddp()) is not None:
            model.restoration.read_layout(ddp)

    # ---- forward passes

    def forward(self, model: DDPModel, ddp: Any, inputs: Any, frame: FrameType) -> Forward:
        """Take note of a forward pass with gradients."""
        step = self._steps.present
        if step.is_in_further_batch:
            step.is_in_forward = True
            return Forward(end=functools.partial(self._end_forward, model, None, contextlib.ExitStack()))
        self._member.check()
        self.check_local_gradients()
        if not step.forwarded:
            self._replay.batches.begin_batch()
            if step.has_updated and self._is_first_place(frame):
                self._begin_step()
                step = self._steps.present
            self._division.count_batch(leading_size(inputs))
        model.is_used = True
        may_sum = self._steps.role in (Role.SHADOWS, Role.TRAINS)
        if may_sum and not model.has_static_graph and model.lacks_buckets(self._ranks):
            self._order_buckets(model)
        step.skips_work &= model.is_warm
        step.forwarded.append(model)
        # Lightning's step logs, so its calls are skipped and taken below it.
        is_lightning = hasattr(model.module, "training_step")
        call = None if is_lightning or is_tracing() else self._replay.calls.begin(model.module, inputs, is_pass=True)
        step.is_in_forward = call is None or call.output is MISSING
        if call is not None and call.output is not MISSING:
            return Forward(is_skipped=True, output=call.output)
        if step.skips_work:
            model.pause_sync(ddp)  # DDP would otherwise expect the backward pass, and sum the next one
        changes = contextlib.ExitStack()
        if self.rows.is_active and getattr(model.module, "automatic_optimization", True):
            self.rows.sums.begin_forward(model, ddp)
            if not is_lightning:
                changes.enter_context(self.rows.taking_calls(model))
        return Forward(end=functools.partial(self._end_forward, model, call, changes))

    def evaluate(self, model: DDPModel, inputs: Any) -> Forward:
        """Take note of a forward pass without gradients."""
        if hasattr(model.module, "training_step") or self._steps.present.is_in_further_batch or is_tracing():
            return Forward()
        calls = self._replay.calls
        call = calls.begin(model.module, inputs, is_pass=not self._steps.has_updated)
        if call.output is not MISSING:
            return Forward(is_skipped=True, output=call.output)
        return Forward(end=functools.partial(self._end_call, call))

    def _end_call(self, call: ModuleCall, output: Any) -> None:
        with self._replay.unwatched:
            self._replay.calls.end(call, MISSING if output is None else output)

    def _order_buckets(self, model: DDPModel) -> None:
        """Take DDP past its first iteration. A script that has loaded its own checkpoint may have no step to repeat."""
        step, gradients = self._steps.present, [one.grad for one in model.synchronized]
        self._is_ordering_buckets = step.is_in_forward = True
        try:
            with self._in_backward():
                make_empty_pass([model])
            model.note_sum()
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
        steps, member, models = self._steps, self._member, self._models
        was_skipped = steps.present.skips_work and steps.is_behind
        member.begin_step()
        is_warm = all(one.is_warm for one in models if one.is_used)
        steps.present.skips_work = steps.is_behind and is_warm and not self._replay.needs_graphs
        if not steps.present.skips_work:
            self._replay.forget_gradients()
        if steps.present.skips_work and was_skipped:  # all that follows is as the last step has left it
            self._division.forget_work()
            return
        may_move = all(one.takes_further_passes for one in models)
        self.rows.end_step()
        if steps.role is Role.TRAINS:
            member.check_use_of_guest()
            self._measure_room()
            self._division.setup_s = self._setup_seconds()
            self._division.begin_step(self._group.members, may_move)
            self.whole_batches.move()
            member.check()
        else:
            self._division.forget_work()
            member.ledger.clear()
        is_present = steps.role in (Role.TRAINS, Role.SHADOWS)
        self.rows.begin_step(steps.count, steps.role is Role.TRAINS, is_present)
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
        """Look at what the script has done with gradients that DDP has not summed.

        Raises:
            MovedWorkError: they have contained work of other ranks, and the step can be made again.
        """
        reason, discarded = self._local_gradients.check()
        if discarded:
            self._member.ledger.clear([model.number for model in discarded])
        if not reason:
            return
        self._division.request_equal_split(reason)
        if not self._member.ledger:
            return
        if "weights" not in reason and self._steps.present.can_be_repeated and self._run.can_start_all_again:
            raise MovedWorkError(reason)
        self._member.ledger.clear()
        line = f"step {self._steps.count} differs from torchrun's, because {reason}; --steps equal avoids that"
        self._run.log(line, logging.WARNING, key="local-gradients")
        deviations.record(f"work had moved to other ranks, although {reason}")

    @property
    def has_journal(self) -> bool:
        """Whether the steps that this process repeats have true numbers."""
        return self._replay.journal.end != OPEN

    @property
    def may_move_rows(self) -> bool:
        """Whether rows may move in the next pass, which may begin a step."""
        division = self._division
        is_wanted = division.may_move_soon or len(self._group.members) != self._ranks.size
        return self.rows.is_active or self._ranks.is_guest or (is_wanted and division.allows_rows)

    @contextlib.contextmanager
    def lightning_step(self, module: nn.Module) -> Iterator[None]:
        """Take the calls that a LightningModule makes in a block: of its own `forward`, and of its children."""
        model = next((one for one in self._models if one.module is module), None)
        with contextlib.nullcontext() if model is None else self.rows.taking_calls(model, with_children=True):
            yield

    def prepare_manual_backward(self, ddp: Any, loss: Tensor) -> None:
        """Take note of a loss whose backward pass a LightningModule makes inside DDP's forward pass."""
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
            self._steps.present.is_in_forward = False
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
        step, replay = self._steps.present, self._replay
        if step.is_in_further_batch:
            with self._watching_gradients([]), self._in_backward():
                run()
            return
        step.summed = []
        if step.skips_work and step.forwarded:
            replay.skip_backward(step.forwarded)
        else:
            self.check_local_gradients()
            with self._watching_gradients(step.summed), self._in_backward(), replay.real_backward():
                if self.rows.is_active:
                    self.rows.backward(run, tensors_in(roots), is_usual)
                else:
                    run()
                self._finish_sums()
        if not step.forwarded and not step.summed:  # it has not gone through DDP
            return
        replay.can_skip &= bool(step.forwarded) and not step.is_in_forward
        if not step.summed:
            replay.end_pass(sums=False)
        elif not self._steps.trains:
            replay.note_local_gradients(one for model in step.summed for one in model.synchronized)
        for model in step.summed:
            model.note_sum()
        step.holds_sum |= bool(step.summed)
        self._end_batch()
        if step.summed and self._steps.role is Role.TRAINS:
            with self._in_backward():
                self._member.read_reports()
            self._local_gradients.forget(step.summed)  # a correction may have had passes of its own

    def _watching_gradients(self, summed: list[DDPModel]) -> contextlib.AbstractContextManager[None]:
        may_move = self._division.may_move_soon  # values need a wait for the device
        return self._local_gradients.in_backward(list(self._models), summed, with_values=may_move)

    @contextlib.contextmanager
    def _in_backward(self) -> Iterator[None]:
        step = self._steps.present
        was_in_backward, step.is_in_backward = step.is_in_backward, True
        try:
            yield
        except StepAbandonedError as error:
            self._member.leave_step(error)
        finally:
            step.is_in_backward = was_in_backward

    def _end_batch(self) -> None:
        step = self._steps.present
        step.forwarded, step.has_updated, step.is_in_step = [], False, True
        self._member.move_to(after_backward(self._ranks.own.position.step))
        self._member.check()

    def skip_batch(self, rows: int) -> None:
        """Count a batch of this rank that another one computes."""
        self._replay.batches.begin_batch()
        self._division.count_batch(rows)
        self._end_batch()

    @contextlib.contextmanager
    def further_batch(self) -> Iterator[None]:
        """Let the passes in a block be those of a batch that is counted elsewhere."""
        step = self._steps.present
        step.is_in_further_batch = True
        try:
            with self._replay.unwatched:
                yield
        finally:
            step.is_in_further_batch = False

    # ---- collective operations

    def operation_of_ddp(self, group: GroupState, call: Call) -> ScriptWork | None:
        """Begin an operation if it is one of DDP's own, and otherwise return None."""
        step = self._steps.present
        model = self.hook_model or next((one for one in self._models if one.group == group.name), None)
        if model is not None and call.name == "all_reduce" and step.is_in_backward:
            return ScriptWork(call) if self._is_ordering_buckets else self._sum_gradients(model, call)
        if model is not None and call.name == "broadcast" and step.is_in_forward:
            model.agree_on_buckets(call, self._ranks, self._group, self._member.catch_up.has_members)
            return ScriptWork(call)
        return None

    def _sum_gradients(self, model: DDPModel, call: Call) -> ScriptWork:
        """Begin an all-reduce of DDP or of its communication hook."""
        steps, step = self._steps, self._steps.present
        is_first = not step.summed
        if is_first and steps.role is Role.SHADOWS and not self._ranks.is_guest:
            self._member.take_seat()
        if model not in step.summed:
            step.summed.append(model)
            step.with_own_buffers.append(model)
            # The job may have been restarted because this step ran out of memory beside the backups. So it runs without
            # them, and its peak then decides whether later steps have room.
            model.begin_sum(may_back_up=steps.count != self._member.checkpoints.resumed_at)
        model.count_bucket(call)
        prepare_restore = functools.partial(model.restoration.prepare, call, is_of_hook=self.hook_model is not None)
        work = self._group.begin_gradients(call, model.defers, prepare_restore)
        if is_first:  # while the sum is under way
            self._replay.end_pass(sums=True)
        if not model.defers:
            self._finish_sums()
        elif not step.is_finish_queued:  # DDP queues its own wait after its last all-reduce, and so behind this one
            step.is_finish_queued = True
            torch.autograd.Variable._execution_engine.queue_callback(self._end_graph)
        return work

    def _end_graph(self) -> None:
        """Commit the sums if DDP is about to wait for them. Reentrant checkpoints end graphs of their own earlier."""
        step = self._steps.present
        step.is_finish_queued = False
        if any(model.has_begun_all_sums for model in step.summed):
            self._finish_sums()

    def _finish_sums(self) -> None:
        step = self._steps.present
        # The buffers go last, so that their copy takes no memory beside the activations.
        models, step.with_own_buffers = step.with_own_buffers, []
        deliveries = [
            deliver for model in models for deliver in model.begin_to_sync_buffers(self._group, self._ranks.rank)
        ]
        if has_sums := self._group.has_pending:
            self.rows.note_operation()
        self._group.finish()
        for deliver in deliveries:
            deliver()
        step.holds_sum |= has_sums

    def note_operation(self, call: Call, is_for_log: bool) -> bool:
        """Take note of a collective operation of the script, and return whether the other ranks call it too."""
        self.rows.guard.forbid(f"calls torch.distributed.{call.name} in its pass")
        self._division.plan.communicates_in_backward |= self._steps.present.is_in_backward
        self.rows.note_operation()
        return self.whole_batches.note_operation(call, is_for_log)

    def close(self) -> None:
        """End the connections."""
        self.rows.close()
