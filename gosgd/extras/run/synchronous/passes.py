"""The forward and backward passes of a script, and the all-reduces of their gradients."""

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
"""Estimated overhead of a sample-independence check in seconds: a constant, plus a cost per parameter tensor.

The check intercepts every operator in Python. For Llama, ViT and ResNet, that takes 8 to 16 ms of CPU time per tensor.
The estimate is higher because the straggler may have a slow CPU.
"""
_STEPS_BEFORE_MEMORY_ESTIMATE = 2
"""Steps to take before measuring the free memory. The first step allocates the optimizer state."""


class Passes:
    """Intercepts the forward and backward passes of one process, and skips them during replay after a restart.

    Attributes:
        forwarded: the models that have run a forward pass since the last backward pass.
        hook_model: the model whose DDP communication hook is currently running.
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
        self._is_in_extra_batch = self._is_finish_queued = self._is_journal_pass_open = False
        self._first_call_site = self._steps_with_model = 0
        self._memory_estimator: Room | None = None
        self._is_ordering_buckets = False
        self._local_gradients = LocalGradients()
        self.rows = MovedRows(
            ranks, division, self._group, member.ledger, self._clock, self._replay.unwatched, run.log_once
        )
        self.accumulated_batches = AccumulatedBatches(ranks, division, self._group, member.ledger, run.log)
        self.hook_model: DDPModel | None = None

    def add_model(self, ddp: Any, state: GroupState) -> None:
        """Register a new DDP instance. `state` describes the process group that all-reduces its gradients."""
        group, member = self._group, self._member
        if self._machine.is_followed:
            self._first_call_site = 0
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
        self._memory_estimator, self._steps_with_model = Room(ddp.device), 0
        self._division.note_room(0.0)
        batch_norms = (one for one in ddp.module.modules() if isinstance(one, nn.modules.batchnorm._BatchNorm))
        self._division.has_batch_norm |= any(one.training for one in batch_norms)

    def _read_buckets(self, model: DDPModel) -> None:
        if self._group.device != CPU and (ddp := model.ddp()) is not None:
            model.restoration.read_layout(ddp)

    # ---- forward passes

    def forward(self, model: DDPModel, ddp: Any, inputs: Any, frame: FrameType) -> Forward:
        """Begin a forward pass with gradients, and a new step if needed. The result says whether to skip the pass."""
        if self._is_in_extra_batch:
            self.is_in_forward = True
            return Forward(end=functools.partial(self._end_forward, model, None, contextlib.ExitStack()))
        self._member.joining.check_membership()
        self.check_local_gradients()
        if not self.forwarded:
            self._replay.batches.begin_batch()
            if self._machine.has_updated and self._is_first_call_site(frame):
                self._begin_step()
            self._division.count_batch(leading_size(inputs))
        model.is_used = True
        may_all_reduce = self._machine.role in (Role.REJOINING, Role.TRAINING)
        if may_all_reduce and not model.has_static_graph and model.lacks_buckets(self._ranks):
            self._order_buckets(model)
        if not model.is_warm:
            self._machine.on_passes_planned(needs_real_passes=True)
        self.forwarded.append(model)
        self._replay.begin_pass()
        # Lightning's `training_step` logs metrics, so replay and load balancing intercept only its submodules.
        is_lightning = hasattr(model.module, "training_step")
        call = None if is_lightning or is_tracing() else self._replay.calls.begin(model.module, inputs, is_pass=True)
        self.is_in_forward = call is None or call.output is MISSING
        if call is not None and call.output is not MISSING:
            return Forward(is_skipped=True, output=call.output)
        if self._machine.skips_work:
            # Replay skips this backward pass. Without the pause, DDP would all-reduce in the next backward pass.
            model.pause_sync(ddp)
        changes = contextlib.ExitStack()
        if self.rows.is_active and getattr(model.module, "automatic_optimization", True):
            self.rows.sums.begin_forward(model, ddp)
            if not is_lightning:
                changes.enter_context(self.rows.taking_calls(model))
        return Forward(end=functools.partial(self._end_forward, model, call, changes))

    def evaluate(self, model: DDPModel, inputs: Any) -> Forward:
        """Begin a forward pass without gradients. During replay, return the output recorded in the journal instead."""
        if hasattr(model.module, "training_step") or self._is_in_extra_batch or is_tracing():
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
        """Make DDP rebuild its buckets as the other ranks have, by running an empty backward pass.

        DDP normally does this after its first iteration, but a restarted script that loads its own checkpoint may have
        no earlier step to replay.
        """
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

    def _is_first_call_site(self, frame: FrameType) -> bool:
        """Return whether a step can begin at this call site.

        With several models, only the first call site qualifies, because at later ones the graph of an earlier forward
        pass may still be needed.
        """
        if len(self._models) == 1:
            return True
        self._first_call_site = self._first_call_site or place_of(frame)
        return self._first_call_site == place_of(frame)

    def _begin_step(self) -> None:
        machine, member, models = self._machine, self._member, self._models
        was_skipped = machine.skips_work and machine.is_behind
        self.is_in_forward = True
        # These values are stale if the last backward pass raised an exception.
        self._with_unsent_buffers, self._is_finish_queued = [], False
        member.begin_step()
        is_warm = all(one.is_warm for one in models if one.is_used)
        if machine.is_behind:
            machine.on_passes_planned(needs_real_passes=not is_warm or self._replay.needs_graphs)
        if not machine.skips_work:
            self._replay.forget_gradients()
        if machine.skips_work and was_skipped:  # nothing below has changed since the previous skipped step
            self._division.forget_work()
            return
        can_balance = all(one.takes_further_passes for one in models)
        self.rows.end_step()
        if machine.trains:
            member.joining.check_extra_worker()
            self._estimate_memory_capacity()
            self._division.setup_s = self._setup_seconds()
            self._division.begin_step(self._group.members, can_balance)
            self.accumulated_batches.move()
            member.joining.check_membership()
        else:
            self._division.forget_work()
            member.ledger.clear()
        is_current_step = machine.role in (Role.TRAINING, Role.REJOINING)
        self.rows.begin_step(machine.updates, machine.trains, is_current_step)
        self.rows.is_active &= can_balance

    def _setup_seconds(self) -> float:
        """Estimate load balancing's start-up time, assuming that partial batches compile as slowly as full ones."""
        tensors = sum(len(model.parameters) for model in self._models)
        return _SETUP_S + _SETUP_S_PER_TENSOR * tensors + compilation_seconds()

    def _estimate_memory_capacity(self) -> None:
        self._steps_with_model += 1
        if self._steps_with_model == _STEPS_BEFORE_MEMORY_ESTIMATE + 1 and self._memory_estimator is not None:
            with Safeguard.with_warning("the measurement of the free memory"):
                self._division.note_room(self._memory_estimator.batches())

    def check_local_gradients(self) -> None:
        """Disable load balancing if the script has modified gradients or weights before DDP's all-reduce.

        Raises:
            MovedWorkError: the modified gradients were already affected by load balancing, and the step can be repeated
                by restarting all ranks.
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
        """Whether replay reads from a journal, so that the script sees its original losses."""
        return self._replay.journal.end != OPEN

    @property
    def may_move_rows(self) -> bool:
        """Whether samples may be offloaded in the next forward pass, which may belong to a new step."""
        division = self._division
        is_wanted = division.may_move_soon or len(self._group.members) != self._ranks.size
        return self.rows.is_active or self._ranks.is_extra_worker or (is_wanted and division.allows_rows)

    @contextlib.contextmanager
    def lightning_step(self, module: nn.Module) -> Iterator[None]:
        """Intercept `forward` of a LightningModule and its children in this context, to load-balance their calls."""
        model = next((one for one in self._models if one.module is module), None)
        with contextlib.nullcontext() if model is None else self.rows.taking_calls(model, with_children=True):
            yield

    def prepare_manual_backward(self, ddp: Any, loss: Tensor) -> None:
        """Prepare the all-reduce for Lightning's manual optimization, which runs backward inside DDP's forward."""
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
        """Run the script's backward pass, or skip it during replay. See `Strategy.backward` for the arguments."""
        replay = self._replay
        if self._is_in_extra_batch:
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
        if not self.forwarded and not reduced:  # this backward pass involved no DDP model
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
            # `read_reports` may have run extra backward passes to correct the gradients.
            self._local_gradients.forget(reduced)

    def _watching_gradients(self, reduced: list[DDPModel]) -> contextlib.AbstractContextManager[None]:
        may_balance = self._division.may_move_soon  # comparing gradient values costs a device synchronization
        return self._local_gradients.in_backward(list(self._models), reduced, with_values=may_balance)

    def _end_batch(self) -> None:
        self.forwarded = []
        self._member.end_backward()

    def skip_batch(self, rows: int) -> None:
        """Count a micro-batch of this rank that has been offloaded to another rank."""
        self._replay.batches.begin_batch()
        self._division.count_batch(rows)
        self._end_batch()

    @contextlib.contextmanager
    def further_batch(self) -> Iterator[None]:
        """Enclose the computation of an offloaded micro-batch, so that its passes do not count as the script's own."""
        self._is_in_extra_batch = True
        try:
            with self._replay.unwatched:
                yield
        finally:
            self._is_in_extra_batch = False

    # ---- collective operations

    def operation_of_ddp(self, group: GroupState, call: CollectiveCall) -> ScriptWork | None:
        """Start a collective if it is DDP's gradient all-reduce or bucket-order broadcast. Otherwise return None."""
        model = self.hook_model or next((one for one in self._models if one.group == group.name), None)
        if model is not None and call.name == "all_reduce" and self._faults.is_in_backward:
            return ScriptWork(call) if self._is_ordering_buckets else self._all_reduce_gradients(model, call)
        if model is not None and call.name == "broadcast" and self.is_in_forward:
            model.agree_on_buckets(call, self._ranks, self._group, self._member.catch_up.has_members)
            return ScriptWork(call)
        return None

    def _all_reduce_gradients(self, model: DDPModel, call: CollectiveCall) -> ScriptWork:
        machine = self._machine
        is_first = not self._member.reduced
        if is_first and machine.role is Role.REJOINING and not self._ranks.is_extra_worker:
            self._member.joining.rejoin_pending_all_reduce()
        if model not in self._member.reduced:
            self._member.reduced.append(model)
            self._with_unsent_buffers.append(model)
            # The job may have been restarted because the gradient backups made this step run out of memory. So the
            # first step after a resume makes no backups, and its peak memory decides whether later steps do.
            model.begin_sum(may_back_up=machine.updates != self._member.checkpoints.resumed_at)
        model.count_bucket(call)
        prepare_restore = functools.partial(model.restoration.prepare, call, is_of_hook=self.hook_model is not None)
        self._is_journal_pass_open |= is_first
        # Record the pass now, so that the GPU copies its journal entries to the host before the all-reduce commits.
        if model.has_begun_all_buckets and not is_first:
            self._end_journal_pass()
        work = self._group.begin_gradients(call, model.defers, prepare_restore)
        if not model.defers:
            self._finish_all_reduces()
        elif not self._is_finish_queued:
            # DDP queues its callback that waits for the results only after its last all-reduce, so ours runs first.
            self._is_finish_queued = True
            torch.autograd.Variable._execution_engine.queue_callback(self._on_autograd_end)
        return work

    def _on_autograd_end(self) -> None:
        """Commit the all-reduces if the whole backward pass has ended, not just a reentrant checkpoint's inner pass."""
        self._is_finish_queued = False
        if any(model.has_begun_all_buckets for model in self._member.reduced):
            self._finish_all_reduces()

    def _end_journal_pass(self) -> None:
        """Record the end of the pass in the journal, once. Call it late, since backward may also modify buffers."""
        if self._is_journal_pass_open:
            self._is_journal_pass_open = False
            self._replay.end_pass(sums=True)

    def _finish_all_reduces(self) -> None:
        self._end_journal_pass()
        # Broadcast the buffers last, so that their copy is allocated only after the activations have been freed.
        models, self._with_unsent_buffers = self._with_unsent_buffers, []
        deliveries = [
            deliver for model in models for deliver in model.begin_to_sync_buffers(self._group, self._ranks.rank)
        ]
        if has_pending := self._group.has_pending:
            self.rows.note_operation()
        self._group.finish()
        for deliver in deliveries:
            deliver()
        if has_pending:
            self._machine.on_all_reduce()

    def note_operation(self, call: CollectiveCall, is_for_log: bool) -> bool:
        """Notify the load balancer of a collective in the script, and return whether the other ranks call it too."""
        self.rows.guard.forbid(f"calls torch.distributed.{call.name} in its pass")
        self._division.plan.communicates_in_backward |= self._faults.is_in_backward
        self.rows.note_operation()
        return self.accumulated_batches.note_operation(call, is_for_log)

    def close(self) -> None:
        self.rows.close()
