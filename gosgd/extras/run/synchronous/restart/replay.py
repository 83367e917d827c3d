"""Connects the journal to a script's steps: records and restores module state, and fakes the skipped gradients."""

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from torch import Tensor

from gosgd.extras.run import deviations
from gosgd.extras.run.journal.batches import BatchRecorder
from gosgd.extras.run.journal.calls import CallRecorder
from gosgd.extras.run.journal.frames import OPEN, Entry, Key
from gosgd.extras.run.journal.journal import tick_of_all_reduce, tick_of_step
from gosgd.extras.run.journal.layouts import Layouts
from gosgd.extras.run.journal.operations import CollectiveRecorder
from gosgd.extras.run.journal.recorder import JournalRecorder
from gosgd.extras.run.journal.stand_ins import Origin, is_hollow, is_plain
from gosgd.extras.run.journal.values import ValueRecorder
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.state.built_objects import BUILT
from gosgd.extras.run.state.changes import is_scan_due
from gosgd.extras.run.state.module_state import ModuleState
from gosgd.extras.run.state.own_record import OwnRecord, RecordedValue
from gosgd.extras.run.state.recovery_check import RecoveryCheck
from gosgd.extras.run.state.slots import SlotKind
from gosgd.extras.run.synchronous.restart.state_machine import Role, StateMachine
from gosgd.extras.run.synchronous.step.models import DDPModel, Models

_GRAPHS, _STEP = "graphs", "step"


class StepReplay:
    """Records each training step in the journal, and substitutes the recorded values for computation during a replay.

    Args:
        log: prints a message on the terminal at a given log level.
        members_are_near: returns whether this process may rejoin the active ranks within a few steps.

    Attributes:
        can_skip: False if the script needs a real autograd graph in every step, so that no pass can be skipped.
    """

    def __init__(
        self,
        ranks: Ranks,
        machine: StateMachine,
        models: Models,
        log: Callable[..., None],
        members_are_near: Callable[[], bool],
    ) -> None:
        self._ranks = ranks
        self._machine = machine
        self._models = models
        self._members_are_near = members_are_near
        self.recorder = recorder = JournalRecorder(ranks, machine, log)
        self.journal = recorder.journal
        self.unwatched = recorder.unwatched
        self._stand_ins = recorder.stand_ins
        self._layouts = layouts = Layouts(recorder)
        self.batches = BatchRecorder(
            recorder, layouts, lambda: self.can_skip and models.are_warm and not self.is_near()
        )
        self.calls = CallRecorder(recorder, layouts, self.is_near)
        self.operations = CollectiveRecorder(recorder)
        self._slots = ModuleState(BUILT, ranks.board, ranks.rank, ranks.size, self._stand_ins, self._is_mid_step)
        models.slots = self._slots
        self._check = RecoveryCheck(ranks, self.journal, self._slots)
        self._updates_at_start = -1
        self._has_begun_pass = False
        self.can_skip = True
        self._placeholder_gradients: dict[int, Tensor] = {}
        self._local_gradients: list[weakref.ref[Any]] = []

    def add_model(self, model: DDPModel) -> None:
        """Prepare for a new DDP model. The first call makes the journal start intercepting torch operations."""
        self.recorder.generators.device = self._slots.device = model.device
        self.unwatched.install(ValueRecorder(self.recorder))
        self.recorder.has_stale_weights = False
        self._placeholder_gradients.clear()
        if self._machine.is_behind:
            self.note_stale_weights()

    def is_near(self) -> bool:
        """Return whether the replay is so close to its end that the script may be prefetching for a real step."""
        journal = self.journal
        return self._members_are_near() if journal.is_past_end else journal.to_last_step <= self.batches.lead

    # ---- recording and restoring module state

    def begin_step(self) -> None:
        """Record or restore the RNG and module state. This runs before it is known whether the step is a replay."""
        journal, machine = self.journal, self._machine
        for model in self._models:
            model.buffers.take_received()
        self.recorder.borrows = False
        self.recorder.follow_generators(Key(journal.position, _STEP))
        self._models.prepare_state()
        is_due = is_scan_due(self._updates_at_start, machine.updates)
        self._updates_at_start, self._has_begun_pass = machine.updates, False
        with self.recorder.safeguard:
            scans = self._check.begin_step(machine.updates, machine.trains, is_due)
            if machine.trains:
                self._slots.changes.begin_step(journal.position, scans)
                self._check.report_divergence()
            self._record_or_restore_state(tick_of_step(journal.position), begins_step=True)

    def begin_pass(self) -> None:
        """Record that a forward pass has begun, so module state may differ from that at the start of the step."""
        machine, self._has_begun_pass = self._machine, True
        if (
            machine.role is Role.REJOINING
            and machine.updates_in_step
            and machine.may_rejoin_all_reduce(machine.updates)
        ):
            # The state from the peer already includes this step's first update (as in a GAN), which this rank skipped.
            self._mark_weights_current()

    def end_pass(self, sums: bool) -> None:
        """Record or restore module state after a backward pass.

        `sums` is true if the pass all-reduces gradients. In that case, call this before the all-reduce is committed.
        """
        journal, machine = self.journal, self._machine
        if machine.is_behind and not journal.replays:  # the job ran this pass without this rank
            self._slots.own.clear()
        if sums or journal.replays:  # it is unknown whether a skipped pass would have all-reduced
            with self.recorder.safeguard:
                if machine.trains:
                    self._slots.changes.poll_in_step(has_updated=machine.updates_in_step > 0)
                self._record_or_restore_state(tick_of_all_reduce(journal.position), begins_step=False)

    def _is_mid_step(self) -> bool:
        return self._machine.trains and self._has_begun_pass and not self._machine.updates_in_step

    def _record_or_restore_state(self, tick: int, begins_step: bool) -> None:
        journal, slots = self.journal, self._slots
        if journal.replays:
            slots.restore_own(*self._find_values(journal.find_recent, f"{{}} {tick}"))
            if slots.own and not begins_step and self._ranks.rank:
                self._expect_buffers(self._find_values(functools.partial(journal.find_held, 0), f"{{}} {tick}")[0])
        elif (record := slots.record(begins_step, self._machine.trains)) is not None:
            journal.hold(Key(journal.position, f"state {tick}"), record.entry(journal.part_of))
        journal.cut(tick)

    def _find_values(
        self, find: Callable[[Key], Entry | None], name: str
    ) -> tuple[dict[str, RecordedValue], list[str]]:
        """Look up an `OwnRecord` in the journal, and return its values and the names of the slots that it omits.

        `name` is a template for the journal key, in which {} stands for "state" (or "buffers N" in gosgd 0.5.0).
        """
        position, values = self.journal.position, dict[str, RecordedValue]()
        if (entry := find(Key(position, name.format("state")))) is not None:
            record = OwnRecord.of(entry)
            return record.values(), record.omitted()
        for number, model in enumerate(self._models):
            if (entry := find(Key(position, name.format(f"buffers {model.number}")))) is not None:
                values |= model.unnamed_records.values(entry, number)
        return values, []

    def _expect_buffers(self, of_rank_0: Mapping[str, RecordedValue]) -> None:
        """Arrange for the models to get rank 0's recorded buffers at the point where DDP would broadcast them."""
        for number, model in enumerate(self._models):
            if model.broadcasts_buffers:
                ignored = {f"{number}.{name}" for name in model.ddp().parameters_to_ignore}
                of_model = {name for name in of_rank_0 if name.startswith(f"{number}.")} - ignored
                buffers = {name: of_rank_0[name] for name in of_model if of_rank_0[name].kind is SlotKind.BUFFER}
                model.buffers.expect(functools.partial(self._slots.restore, buffers))

    def follow_saved_buffers(self) -> None:
        """Record or restore this rank's buffers when the script saves a model, as snapshots hold only one rank's."""
        journal = self.journal
        if journal.replays:
            self._slots.restore(self._find_values(journal.find, "saved {}")[0])
        elif (record := self._slots.record_buffers()) and journal.has_room(sum(one.nbytes for one in record.vectors)):
            journal.add(Key(journal.position, "saved state"), record.entry(journal.part_of))

    # ---- skipped steps

    @property
    def needs_graphs(self) -> bool:
        """Whether the current step needs a real autograd graph, for example for `torch.autograd.grad`."""
        return not self.can_skip or self.journal.find(Key(self.journal.position, _GRAPHS)) is not None

    def note_gradient_call(self) -> None:
        """Record that this step calls `torch.autograd.grad`, so that a replay does not skip its passes."""
        if not self.journal.replays and self.journal.key(_GRAPHS).name.endswith(".1"):
            with self.recorder.safeguard:
                self.journal.add(Key(self._machine.step_start.number, _GRAPHS), Entry(None))

    def note_stale_weights(self) -> None:
        """Mark the trained parameters as placeholders, because their values differ from the job's at this position."""
        self._slots.skip_update()
        if not self.recorder.has_stale_weights:
            self.recorder.has_stale_weights = True
            self._stand_ins.mark(self._trained_parameters(self._models), Origin.COMMON)

    def _trained_parameters(self, models: Iterable[DDPModel]) -> list[Tensor]:
        in_ddp = [one for model in models for one in model.parameters if one.requires_grad]
        return in_ddp + self._slots.index.local_parameters

    def skip_backward(self, models: Iterable[DDPModel]) -> None:
        """Assign placeholder gradients instead of running a backward pass, because the script may read `.grad`."""
        for parameter in self._trained_parameters(models):
            if parameter.grad is None:
                if id(parameter) not in self._placeholder_gradients:
                    layout = parameter.shape, parameter.dtype, parameter.device
                    self._placeholder_gradients[id(parameter)] = self._stand_ins.new(*layout, Origin.COMMON)
                parameter.grad = self._placeholder_gradients[id(parameter)]

    @contextlib.contextmanager
    def real_backward(self, roots: Any) -> Iterator[None]:
        """Wrap a backward pass that is not skipped, and check its loss. Replay runs one only to order DDP's buckets."""
        self.make_gradients_writable()
        loss = roots[0] if isinstance(roots, tuple | list) and roots else roots
        is_real = not self.journal.replays and not self._machine.is_behind and not self.recorder.has_stale_weights
        if is_real and is_plain(loss) and loss.numel() == 1 and loss.is_floating_point():
            with self.recorder.safeguard:
                self._check.check_loss(loss, self._machine.trains)
        self.recorder.is_discarded = self._machine.is_behind and self.journal.replays
        try:
            yield
        finally:
            self.recorder.is_discarded = False

    def make_gradients_writable(self) -> None:
        """Allocate real memory for the placeholder gradients, so that they can be modified in place."""
        for parameter in self._trained_parameters(self._models) if self._placeholder_gradients else ():
            if parameter.grad is not None and is_hollow(parameter.grad):
                parameter.grad = parameter.grad.contiguous()
                self.note_local_gradients([parameter])

    def note_local_gradients(self, parameters: Iterable[Tensor]) -> None:
        """Mark the gradients of `parameters` as placeholders, because they have not been all-reduced."""
        gradients = [one.grad for one in parameters if one.grad is not None]
        self._stand_ins.mark(gradients, Origin.COMMON)
        self._local_gradients += [weakref.ref(one.untyped_storage()) for one in gradients if is_plain(one)]

    def forget_gradients(self) -> None:
        """Remove the placeholder gradients before a real step, whose DDP buckets reuse the same memory."""
        self._stand_ins.clear_memory(memory() for memory in self._local_gradients)
        self._local_gradients = []
        for parameter in self._trained_parameters(self._models) if self._placeholder_gradients else ():
            if parameter.grad is not None and parameter.grad is self._placeholder_gradients.get(id(parameter)):
                parameter.grad = None

    # ---- loading state and ending the replay

    def load(self, state: Mapping[str, Any], with_schedules: bool) -> None:
        """Load the state from a peer or a checkpoint; see `ScriptState.write`."""
        self._models.state.write(state, with_schedules)
        self._mark_weights_current()

    def _mark_weights_current(self) -> None:
        self._stand_ins.clear(self._trained_parameters(self._models))
        self.recorder.has_stale_weights = False

    def end_script(self) -> None:
        """Report inexactly restored state for a rank that restarted after the last step, and so never called `end`."""
        if not self._machine.is_member and not self._ranks.is_extra_worker:
            self._check.report_flaws(self._slots.flaws)

    def end(self) -> str:
        """End the replay, report inexactly restored state and free memory. Return a suffix for the log message."""
        self.journal.end_replay()
        flaws = self._slots.end_replay(is_after_update=self._machine.updates_in_step > 0)
        for part in (self.journal, self._stand_ins, self._layouts, self.batches, self.calls):
            part.forget()
        self.forget_gradients()
        self._placeholder_gradients.clear()
        if self._ranks.is_extra_worker:
            return ""
        self._check.end_replay(flaws)
        if self.journal.end == OPEN:
            if self._machine.updates:
                deviations.record(
                    f"rank {self._ranks.rank} has no recovery log, and so lacks its earlier losses and RNG states"
                )
            return "; metrics accumulated from the losses of its earlier steps are not exact"
        return ""
