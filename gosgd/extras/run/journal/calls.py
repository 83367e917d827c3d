"""Records the outputs of calls that a replay skips: modules with parameters, and functions like gradient clipping."""

import functools
import itertools
import sys
import weakref
from collections.abc import Callable, Hashable, Sequence
from enum import Enum, auto
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from gosgd.extras.run.batch_contents import tensors_in
from gosgd.extras.run.journal.frames import OPEN, Entry, Key, describe, tensor_of
from gosgd.extras.run.journal.layouts import MISSING, Layouts, without_values
from gosgd.extras.run.journal.recorder import JournalRecorder, is_tracing
from gosgd.extras.run.journal.stand_ins import SMALL, Origin, is_hollow, is_plain

HELD_BYTES = 2**17
"""The maximum bytes to record of the last forward pass's outputs, which a script may read after its optimizer step."""
_SAMPLED_INPUTS = 32


class _ModuleKind(Enum):
    """How the journal treats the calls of a module."""

    WATCHED = auto()
    """The module always runs, because it has no parameters and may be a stateful metric."""
    SKIPPED = auto()
    IS_DDP = auto()
    """The module is a DDP, whose forward pass the strategy records or skips."""
    MADE = auto()
    """The module calls a DDP module, so it also runs in a replay. Only its outputs are recorded."""


class ModuleCall:
    """The state of one call between `CallRecorder.begin` and `CallRecorder.end`.

    Attributes:
        output: the output to use instead of running the call, or `MISSING` if the call has to run.
        module: for a call that runs during a replay, the module and the small tensors in its attributes beforehand.
    """

    __slots__ = ("entry", "is_own", "is_pass", "key", "module", "origin", "output", "owner", "shapes")

    def __init__(self, owner: Hashable, key: Key, shapes: list[list[int]], is_pass: bool) -> None:
        self.owner = owner
        self.key = key
        self.shapes = shapes
        self.is_pass = is_pass
        self.entry: Entry | None = None
        self.is_own = False
        self.origin = Origin.NOTHING
        self.output = MISSING
        self.module: tuple[nn.Module, dict[tuple[str, str], Tensor]] | None = None


class CallRecorder:
    """Records the outputs of the script's outermost module calls, and skips these calls in a replay.

    `is_near` returns whether the replay is so close to its end that the script may be preparing a real step.
    """

    def __init__(self, recorder: JournalRecorder, layouts: Layouts, is_near: Callable[[], bool]) -> None:
        self._recorder = recorder
        self._journal = recorder.journal
        self._stand_ins = recorder.stand_ins
        self._loop = recorder.loop
        self._layouts = layouts
        self._is_near_end = is_near
        self._kinds: dict[int, _ModuleKind] = {}
        self._begun = 0
        self._last: dict[Any, Entry] = {}
        self._weights: dict[Hashable, list[weakref.ref[Tensor]]] = {}
        self._attributes_set_by_forward: dict[Hashable, list[tuple[nn.Module, str]]] = {}

    # ---- modules and functions

    def of_module(self, module: nn.Module) -> Callable[..., Any] | None:
        """Return a function that records or skips a module's call, or None if the module runs as usual."""
        # Key by id, as metric modules override `__hash__` and `__eq__`.
        if (kind := self._kinds.get(id(module))) is None:
            kind = self._kinds[id(module)] = _kind_of(module)
            weakref.finalize(module, self._kinds.pop, id(module), None)
        # Lightning redirects DDP's forward to methods such as `training_step`. These log metrics, so they must run.
        if kind is _ModuleKind.WATCHED or getattr(vars(module).get("forward"), "__name__", "") == "wrapped_forward":
            return None
        return functools.partial(self._call_module, module, kind)

    def _call_module(self, module: Any, kind: _ModuleKind, /, *arguments: Any, **options: Any) -> Any:
        with self._recorder.unwatched:
            if kind is _ModuleKind.IS_DDP or is_tracing():
                return module._call_impl(*arguments, **options)
            if kind is _ModuleKind.MADE:
                return self.call_unskipped(module._call_impl, arguments, options)
            inputs, is_pass = (arguments, options), not self._loop.has_updated
            call = self.begin(module, inputs, is_pass) if self._loop.is_followed else None
            if call is not None and call.output is not MISSING:
                return call.output
            output, begun = MISSING, self._begun
            try:
                output = self._run(module._call_impl, arguments, options)
                return output
            finally:
                if self._begun != begun:  # the module called a DDP module that is not one of its children
                    self._kinds[id(module)] = _ModuleKind.MADE
                if call is not None:
                    self.end(call, output)

    def call_unskipped(self, function: Callable[..., Any], arguments: Any, options: Any) -> Any:
        """Call a compiled function or a module that wraps DDP, and record or restore its output.

        The call may contain a whole training step, so a replay cannot skip it.
        """
        recorder = self._recorder
        with recorder.unwatched:
            origin = self._stand_ins.origin(tensors_in((arguments, options)))
            if recorder.has_stale_weights and self._needs_weights():
                recorder.on_use(False)
            output = self._run(function, arguments, options)
            if self._loop.is_followed and not is_tracing():
                call = ModuleCall(None, self._key("function"), [], is_pass=False)
                call.origin = Origin.OWN if recorder.has_stale_weights else origin
                self._look_up(call, may_borrow=self._loop.is_in_step)
                self.end(call, output)
            return output

    def _run(self, function: Callable[..., Any], arguments: Any, options: Any) -> Any:
        """Call `function` with dense copies of placeholders: it may write to them, or recompile for their strides."""
        if self._stand_ins:
            arguments, options = list(map(_dense, arguments)), {name: _dense(one) for name, one in options.items()}
        return function(*arguments, **options)

    def call_on_gradients(self, name: str, run: Callable[[], Any], prepare: Callable[[], None]) -> Any:
        """Call a function such as `clip_grad_norm_` and record its output, or skip it in a replay.

        `prepare` allocates real memory for placeholder gradients, in case the function has to run during a replay.
        """
        with self._recorder.unwatched:
            if is_tracing():
                return run()
            call = ModuleCall(name, self._key(name), [], is_pass=False)
            if not self._loop.trains:
                call.origin = Origin.COMMON
                self._look_up(call, may_borrow=True)
                if self._loop.skips_work and self._skip(call) is not MISSING:
                    return call.output
                prepare()
            output = run()
            self.end(call, output)
            return output

    # ---- one call

    def _key(self, name: str) -> Key:
        return self._recorder.key_of_call(sys._getframe(), name)

    def begin(self, module: nn.Module, inputs: Any, is_pass: bool) -> ModuleCall:
        """Start tracking a module call. If a replay can skip it, the returned `output` is built from the journal.

        `is_pass` tells whether the call is a forward pass of a training step.
        """
        recorder, loop, tensors = self._recorder, self._loop, tensors_in(inputs)
        call = ModuleCall(id(module), self._key("module"), [list(one.shape) for one in tensors[:2]], is_pass)
        self._begun += 1
        if is_pass:
            with recorder.safeguard:
                self._record_or_check_inputs(call.key, tensors)
        if not self._stand_ins and not self._journal.replays:
            return call
        is_stale = bool(self._stand_ins.origin(weights := self._representative_weights(module)))
        if is_stale and not is_pass and not loop.trains and self._needs_weights():
            recorder.on_use(False)
            is_stale = bool(self._stand_ins.origin(weights))
        call.origin = Origin.OWN if is_stale or self._stand_ins.origin(tensors) else Origin.NOTHING
        if not loop.is_behind and not self._journal.replays and (is_pass or loop.trains) and call.origin:
            recorder.name_line()
            self._stand_ins.clear([*tensors, *module.parameters()])
            call.origin = Origin.NOTHING
        if loop.trains:
            return call
        self._look_up(call, may_borrow=loop.is_behind and (is_pass or loop.is_in_step) and not self._needs_weights())
        if is_pass and call.is_own:  # the weights received from peers may be from after this step
            call.origin = Origin.OWN
        is_needed = not is_pass and (self._needs_weights() or (not call.origin and self._is_near_end()))
        if loop.skips_work and not is_needed and (is_pass or loop.is_in_step or call.is_own):
            self._skip(call)
        if call.output is not MISSING:
            outdated = [vars(owner).get(name) for owner, name in self._attributes_set_by_forward.get(call.owner, ())]
            self._stand_ins.mark(outdated, Origin.OWN)
            recorder.follow_generators(call.key.beside("after"))
        else:
            call.module = module, _small_attributes(module)
            recorder.is_discarded = call.is_own and loop.is_behind and not is_needed
        return call

    def _representative_weights(self, module: nn.Module) -> list[Tensor | None]:
        """Return the first parameter and the first trainable one, as a cheap test for stale weights."""
        weights = [weight() for weight in self._weights.get(id(module), ())]
        if not weights or weights[0] is None:
            trained = (one for one in module.parameters() if one.requires_grad)
            found = [*itertools.islice(module.parameters(), 1), *itertools.islice(trained, 1)]
            self._weights[id(module)], weights = list(map(weakref.ref, found)), [*found]
        return weights

    def _needs_weights(self) -> bool:
        return self._recorder.is_before_last_step or self._journal.is_incomplete

    def _look_up(self, call: ModuleCall, may_borrow: bool) -> None:
        call.entry = self._journal.find(call.key)
        call.is_own = call.entry is not None
        if call.entry is None and may_borrow and call.origin:
            call.entry = self._recorder.borrow(call.key, call.origin, call.is_pass)

    def _skip(self, call: ModuleCall) -> Any:
        """Build the output of a skipped call from its journal entry.

        Runs from gosgd 0.4.0 have no journal, so they reuse the shapes of an earlier call.
        """
        entry = call.entry or (self._last.get(_call_signature(call)) if self._journal.end == OPEN else None)
        if entry is not None:
            call.output = self._layouts.build(call.owner, entry, call.origin or Origin.OWN, call.shapes)
        return call.output

    def end(self, call: ModuleCall, output: Any) -> None:
        """Record the output of a call that ran, or restore its values. `output` is `MISSING` if the call raised."""
        self._recorder.is_discarded = False
        if output is not MISSING:
            with self._recorder.safeguard:
                self._record_or_restore_output(call, output)

    def _record_or_restore_output(self, call: ModuleCall, output: Any) -> None:
        recorder, journal, layouts = self._recorder, self._journal, self._layouts
        layout = layouts.take_apart(call.owner, output)
        if not self._loop.trains:
            layouts.learn(call.owner, layout)
            layouts.restore(layout, call.entry, call.origin)
            # A skipped call does not update tensors that `forward` stores in attributes, such as an auxiliary loss.
            if call.module is not None:
                module, before = call.module
                new = {place: one for place, one in _small_attributes(module).items() if one is not before.get(place)}
                places = [(module.get_submodule(path), name) for path, name in new]
                self._attributes_set_by_forward[call.owner] = places or self._attributes_set_by_forward.get(
                    call.owner, []
                )
                self._stand_ins.mark(new.values() if call.origin else (), Origin.OWN)
            if journal.end == OPEN:
                self._last[_call_signature(call)] = without_values(layouts.entry_of(layout, call.shapes))
        if not journal.replays and not call.origin:
            journal.add(call.key, layouts.entry_of(layout, call.shapes))
            if call.is_pass and any(SMALL < one.numel() <= HELD_BYTES // one.dtype.itemsize for one in layout.tensors):
                journal.hold(call.key, layouts.entry_of(layout, call.shapes, room=HELD_BYTES))
        if not isinstance(call.owner, str):  # functions on gradients draw no random numbers
            recorder.follow_generators(call.key.beside("after"))

    def _record_or_check_inputs(self, key: Key, tensors: Sequence[Tensor]) -> None:
        """Record a few input elements of a forward pass. At the end of a replay, warn if they have changed."""
        journal, key = self._journal, key.beside("before")
        entry = journal.find_recent(key)
        if (journal.replays and entry is None) or not tensors or not is_plain(first := tensors[0]) or not first.dim():
            return
        if not first.is_contiguous() or self._stand_ins.origin([first]):
            return
        stride = first.numel() // _SAMPLED_INPUTS | 1
        sample = torch.as_strided_copy(first.data, [-(-first.numel() // stride)], [stride])
        if entry is None:
            journal.add_passing(key, Entry(describe(sample), [journal.part_of(sample)]))
        elif journal.to_last_step <= 2 and not _is_close(sample, entry):
            self._recorder.name_line("passes different inputs to its model than it did originally")

    def forget(self) -> None:
        """Free the memory that only a replay needs."""
        self._last.clear()
        self._weights.clear()
        self._attributes_set_by_forward.clear()


def _small_attributes(module: nn.Module) -> dict[tuple[str, str], Tensor]:
    """Return the small tensors stored in a module's attributes, keyed by submodule path and attribute name."""
    values = (((path, name), value) for path, one in module.named_modules() for name, value in vars(one).items())
    return {place: value for place, value in values if is_plain(value) and value.numel() <= SMALL}


def _dense(value: Any) -> Any:
    return value.contiguous() if is_plain(value) and is_hollow(value) else value


def _call_signature(call: ModuleCall) -> Any:
    return call.owner, torch.is_grad_enabled(), repr(call.shapes)


def _is_close(sample: Tensor, entry: Entry) -> bool:
    """Compare inputs with the recorded ones, with a tolerance for nondeterministic kernels."""
    earlier = tensor_of(entry.about, entry.parts[0])
    return describe(sample) == entry.about and torch.allclose(sample.cpu(), earlier, 1e-2, 1e-3, equal_nan=True)


def _kind_of(module: nn.Module) -> _ModuleKind:
    if isinstance(uncompiled := getattr(module, "_orig_mod", module), DistributedDataParallel):
        return _ModuleKind.WATCHED if hasattr(uncompiled.module, "training_step") else _ModuleKind.IS_DDP
    if any(isinstance(one, DistributedDataParallel) for one in module.modules()):
        return _ModuleKind.MADE
    return _ModuleKind.WATCHED if next(module.parameters(), None) is None else _ModuleKind.SKIPPED
