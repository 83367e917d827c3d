"""Connects the journal with the steps of a script: its cuts, the state of the models, and the gradients."""

from __future__ import annotations

import contextlib
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from torch import Tensor

from gosgd.trainers.user_scripts import deviations
from gosgd.trainers.user_scripts.journal.batches import Batches
from gosgd.trainers.user_scripts.journal.calls import Calls
from gosgd.trainers.user_scripts.journal.frames import OPEN, Entry, Key
from gosgd.trainers.user_scripts.journal.journal import tick_of_step, tick_of_sum
from gosgd.trainers.user_scripts.journal.layouts import Layouts
from gosgd.trainers.user_scripts.journal.operations import Operations
from gosgd.trainers.user_scripts.journal.recorder import Recorder
from gosgd.trainers.user_scripts.journal.stand_ins import Origin, is_hollow, is_plain
from gosgd.trainers.user_scripts.journal.values import Values
from gosgd.trainers.user_scripts.ranks.ranks import Ranks
from gosgd.trainers.user_scripts.synchronous.restart.state_machine import StateMachine
from gosgd.trainers.user_scripts.synchronous.step.buffers import OwnState
from gosgd.trainers.user_scripts.synchronous.step.models import DDPModel, Models

_PROGRESS_S = 5.0
_GRAPHS, _STEP = "graphs", "step"


class Replay:
    """What a process records in its steps, and what takes the place of their work when it repeats them.

    Args:
        say: shows a line on the terminal, with a level.
        members_are_near: returns whether the members may admit this process within a few steps.

    Attributes:
        can_skip: False if the script needs real graphs in all its steps.
    """

    def __init__(
        self,
        ranks: Ranks,
        machine: StateMachine,
        models: Models,
        say: Callable[..., None],
        members_are_near: Callable[[], bool],
    ) -> None:
        self._ranks = ranks
        self._machine = machine
        self._models = models
        self._say = say
        self._members_are_near = members_are_near
        self.recorder = recorder = Recorder(ranks, machine, say)
        self.journal = recorder.journal
        self.unwatched = recorder.unwatched
        self._stand_ins = recorder.stand_ins
        self._layouts = layouts = Layouts(recorder)
        self.batches = Batches(recorder, layouts, lambda: self.can_skip and models.are_warm and not self.is_near())
        self.calls = Calls(recorder, layouts, self.is_near)
        self.operations = Operations(recorder)
        self.can_skip = True
        self._hollow: dict[int, Tensor] = {}
        self._local_gradients: list[weakref.ref[Any]] = []
        self._progress_at = 0.0

    def add_model(self, model: DDPModel) -> None:
        """Take note of a new DDP. The script is watched from the first one on."""
        self.recorder.generators.device = model.device
        self.unwatched.install(Values(self.recorder))
        self.recorder.has_stale_weights = False
        self._hollow.clear()
        if self._machine.is_behind:
            self.note_stale_weights()

    def is_near(self) -> bool:
        """Return whether the script may be preparing a step that will be real."""
        journal = self.journal
        return self._members_are_near() if journal.is_past_end else journal.to_last_step <= self.batches.lead

    # ---- cuts

    def begin_step(self) -> None:
        """Take note of the beginning of a step, before this process knows its role in it."""
        journal = self.journal
        for model in self._models:
            model.buffers.take_received()
        self.recorder.borrows = False
        self.recorder.follow_generators(Key(journal.position, _STEP))
        with self.recorder.safeguard:
            self._cut(tick_of_step(journal.position), is_own=True)

    def end_pass(self, sums: bool) -> None:
        """Take note of the end of a backward pass. One that `sums` calls this before its commit."""
        journal = self.journal
        if sums or journal.repeats:  # a skipped pass does not show whether it would have summed
            with self.recorder.safeguard:
                self._cut(tick_of_sum(journal.position), is_own=not self._machine.is_behind)
        elif self._machine.is_behind:
            for model in self._models:
                model.buffers.own = None

    def _cut(self, tick: int, is_own: bool) -> None:
        """The modules' own state `is_own` unless this process has just skipped a pass that nobody has recorded."""
        journal = self.journal
        for model in self._models:
            key, buffers = Key(journal.position, f"buffers {model.number} {tick}"), model.buffers
            if journal.repeats:
                self._restore_own_state(model, key, is_sum=tick % 2 == 1)
            elif self._machine.trains or (is_own and buffers.own is not None):
                state = buffers.read()
                buffers.own = None if self._machine.trains else state
                if state.buffers or state.numbers:
                    journal.hold(key, state.entry(journal))
            else:
                buffers.own = None
        journal.cut(tick)

    def _restore_own_state(self, model: DDPModel, key: Key, is_sum: bool) -> None:
        entry, buffers = self.journal.find_recent(key), model.buffers
        buffers.own = None if entry is None else OwnState.of(entry)
        if buffers.own is None:
            return
        buffers.write(buffers.own)
        if is_sum and self._ranks.rank and model.broadcasts_buffers and (of_source := self.journal.find_held(0, key)):
            buffers.expect(OwnState.of(of_source))

    def follow_saved_buffers(self) -> None:
        """Take note that the script copies or saves its models. The weights that are kept have one rank's buffers."""
        journal = self.journal
        for model in self._models:
            key = Key(journal.position, f"saved buffers {model.number}")
            if (entry := journal.find(key)) is not None:
                model.buffers.write(OwnState.of(entry))
            elif not journal.repeats:
                state = model.buffers.read()
                if state.buffers and journal.has_room(sum(one.nbytes for one in state.buffers)):
                    journal.add(key, state.entry(journal))

    # ---- steps that are skipped

    @property
    def needs_graphs(self) -> bool:
        """Whether the step that has just begun calls `torch.autograd.grad`."""
        return not self.can_skip or self.journal.find(Key(self.journal.position, _GRAPHS)) is not None

    def note_gradient_call(self) -> None:
        """Take note that the script needs a graph for more than its backward pass."""
        if not self.journal.repeats and self.journal.key(_GRAPHS).name.endswith(".1"):
            with self.recorder.safeguard:
                self.journal.add(Key(self._machine.step_start.number, _GRAPHS), Entry(None))

    def note_stale_weights(self) -> None:
        """Take note that the job has had other weights here than this process has."""
        if not self.recorder.has_stale_weights:
            self.recorder.has_stale_weights = True
            self._stand_ins.mark(self._trained(self._models), Origin.COMMON)

    def _trained(self, models: Iterable[DDPModel]) -> list[Tensor]:
        return [one for model in models for one in model.parameters if one.requires_grad]

    def skip_backward(self, models: Iterable[DDPModel]) -> None:
        """Give parameters a gradient, which the script may look at."""
        for parameter in self._trained(models):
            if parameter.grad is None:
                if id(parameter) not in self._hollow:
                    layout = parameter.shape, parameter.dtype, parameter.device
                    self._hollow[id(parameter)] = self._stand_ins.new(*layout, Origin.COMMON)
                parameter.grad = self._hollow[id(parameter)]

    @contextlib.contextmanager
    def real_backward(self) -> Iterator[None]:
        """Take note of a backward pass that is made. In a replay only DDP needs it, to order its buckets."""
        self.make_gradients_writable()
        self.recorder.is_discarded = self._machine.is_behind and self.journal.repeats
        try:
            yield
        finally:
            self.recorder.is_discarded = False

    def make_gradients_writable(self) -> None:
        """Give the stand-ins for gradients memory, before real work on them."""
        for parameter in self._trained(self._models) if self._hollow else ():
            if parameter.grad is not None and is_hollow(parameter.grad):
                parameter.grad = parameter.grad.contiguous()
                self.note_local_gradients([parameter])

    def note_local_gradients(self, parameters: Iterable[Tensor]) -> None:
        """Take note that some gradients are not the job's sums."""
        gradients = [one.grad for one in parameters if one.grad is not None]
        self._stand_ins.mark(gradients, Origin.COMMON)
        self._local_gradients += [weakref.ref(one.untyped_storage()) for one in gradients if is_plain(one)]

    def forget_gradients(self) -> None:
        """Call this before a step with real backward passes. DDP's buckets will hold others in the same memory."""
        self._stand_ins.clear_memory(memory() for memory in self._local_gradients)
        self._local_gradients = []
        for parameter in self._trained(self._models) if self._hollow else ():
            if parameter.grad is not None and parameter.grad is self._hollow.get(id(parameter)):
                parameter.grad = None

    def show_progress(self, goal: Callable[[], int]) -> None:
        """Tell the user from time to time how far a replay is. `goal` returns the position of its end."""
        now = time.monotonic()
        self._progress_at = self._progress_at or now
        if now - self._progress_at >= _PROGRESS_S:
            self._progress_at, part = now, self.journal.position / max(1, goal(), self.journal.position)
            self._say(f"rank {self._ranks.rank} has repeated {self._machine.updates:,} steps, {part:.0%} of the way")

    # ---- the state of the job

    def load(self, state: Mapping[str, Any], with_schedules: bool, is_present: bool = True) -> None:
        """Take a state that the job has had; see `ScriptState.write`. Unless it `is_present`, it is of another step."""
        written = self._models.state.write(state, with_schedules)
        self._stand_ins.clear([*written, *self._trained(self._models)])
        self.recorder.has_stale_weights = False
        for model in self._models:
            if model.buffers.own is not None and is_present:
                model.buffers.write(model.buffers.own)

    def end(self) -> str:
        """Free all that a member does not need, and return what has not been exact, for the user."""
        self.journal.end_repetition()
        large = next((name for model in self._models if (name := model.buffers.changed_large_buffer())), "")
        for part in (self.journal, self._stand_ins, self._layouts, self.batches, self.calls):
            part.forget()
        self.forget_gradients()
        self._hollow.clear()
        self._progress_at = 0.0
        for model in self._models:
            model.buffers.own = None
        if self._ranks.is_guest:
            return ""
        if self.journal.end == OPEN:
            if self._machine.updates:
                deviations.record(
                    f"rank {self._ranks.rank} has no journal, and so lacks its earlier losses and random generators"
                )
            return "; what the script has added up from the losses of its earlier steps is not exact"
        return f"; its buffer {large} is that of another rank, and not exact" if large else ""
