"""Computes rows of other ranks, inside this rank's own call of the same module, where its settings are the same."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gosgd.extras.run.synchronous.balancing.ledger import MovedWork, WorkLedger
from gosgd.extras.run.synchronous.balancing.rows import partner as kinds
from gosgd.extras.run.synchronous.balancing.rows.batches import Inputs
from gosgd.extras.run.synchronous.balancing.rows.computation import Computation, differentiable
from gosgd.extras.run.synchronous.balancing.rows.experiment import run_trial, summarize
from gosgd.extras.run.synchronous.balancing.rows.links import RowMessage
from gosgd.extras.run.synchronous.balancing.rows.module_state import (
    Contents,
    ModuleSnapshot,
    short_variables_of,
)
from gosgd.extras.run.synchronous.balancing.rows.obstacle import NotDivisibleError
from gosgd.extras.run.synchronous.balancing.rows.partner import Partner
from gosgd.extras.run.synchronous.balancing.rows.remote_part import Absent, PartResult, output_number
from gosgd.extras.run.trees import Parcel, Tree
from gosgd.gossip.runtime.devices.out_of_memory import is_out_of_memory


class RowRequest(NamedTuple):
    """What an owner sends beside the inputs of its parts.

    Attributes:
        module: see `Computation.key`.
        checksum: of the module's settings, without the `ignored` attributes, which differ between ranks harmlessly.
        deferred: the indices of the outputs that stay with the helper.
    """

    module: tuple[int, str]
    checksum: tuple[int, torch.dtype | None]
    ignored: frozenset[str]
    numbers: list[int]
    deferred: list[int]


class _Checked(NamedTuple):
    """A module as it was in the last experiment."""

    objects: list[Any]
    variables: list[tuple[str, Any]]


class _Part(NamedTuple):
    """Rows whose forward pass is done.

    Attributes:
        graph: the inputs that need a gradient and the outputs; None if the pass has to be repeated.
    """

    call: Computation
    inputs: Parcel
    graph: tuple[list[Tensor], list[Tensor]] | None


class Helper:
    """The helper's side of the transfers of one process.

    Args:
        on_failure: is called with the reason why this rank cannot help.

    Attributes:
        recomputes: whether it keeps no activations of other ranks' rows, and repeats their forward pass instead.
    """

    def __init__(self, ledger: WorkLedger, on_failure: Callable[[BaseException], None]) -> None:
        self._ledger = ledger
        self._on_failure = on_failure
        self._checked: dict[tuple[int, str], _Checked] = {}
        self._usually_moved: set[tuple[int, str]] = set()
        self._parts: dict[int, _Part] = {}
        self._owners: Sequence[Partner] = ()
        self.recomputes = False

    def begin_step(self, owners: Sequence[Partner], recomputes: bool) -> None:
        """Forget the parts of the last step."""
        self._parts, self._owners, self.recomputes = {}, owners, recomputes
        for owner in owners:
            owner.on_release = lambda number: self._parts.pop(number, None)

    # ---- forward passes

    def expects_rows(self, call: Computation) -> bool:
        """Return whether this rank should compute its own rows first, because the slower owner's will come later."""
        return call.key in self._usually_moved and not self.recomputes

    def serve(self, call: Computation, owner: Partner) -> bool:
        """Compute what an owner sends for a call, and return whether it divides the module's children instead."""
        self._usually_moved.discard(call.key)
        while (message := owner.expect(kinds.TRIAL, kinds.ROWS, kinds.NO_ROWS)) is not None:
            if message.about[0] != call.key:
                owner.give_up()
            elif message.kind == kinds.TRIAL:
                owner.send(kinds.SUMMARY, self._take_part_in_trial(call, message))
            elif message.kind == kinds.ROWS:
                self._answer_rows(call, owner, message)
                return False
            else:
                return bool(message.about[1])
        return False

    def _take_part_in_trial(self, call: Computation, message: RowMessage) -> Any:
        """Return the summary and the attributes of this rank's module, or the error."""
        try:
            state = ModuleSnapshot(call.module)
            summary = summarize(run_trial(call, message.parcels[0].open(call.device)))
        except NotDivisibleError as error:
            return str(error)
        except Exception as error:  # of the user's code
            return None if is_out_of_memory(error) else f"raises {type(error).__name__}"
        self._checked[call.key] = _Checked(state.objects, short_variables_of(call.module))
        return summary, state.values

    def _answer_rows(self, call: Computation, owner: Partner, message: RowMessage) -> None:
        request, checked = RowRequest(*message.about), self._checked.get(call.key)
        state = ModuleSnapshot(call.module)
        is_same = (state.checksum(request.ignored), call.autocast) == request.checksum and not state.sees_gradients
        if checked is None or not is_same or not state.has_same_objects(checked.objects):
            owner.send(kinds.OUTPUTS, False)
            return
        variables, results = Contents(checked.variables), []
        try:
            for number, inputs in zip(request.numbers, message.parcels, strict=True):
                results.append(self._compute(call, owner, number, inputs, request.deferred))
        except Exception as error:  # the owner computes the full batch then, and so raises an error of the script
            self._on_failure(error)
        has_effect = any([state.undo_changes(), variables.take_back_tensors()])
        is_complete = len(results) == len(request.numbers) and not has_effect
        owner.send(kinds.OUTPUTS, is_complete, results if is_complete else [])
        if is_complete:
            self._usually_moved.add(call.key)

    def _compute(self, call: Computation, owner: Partner, number: int, parcel: Parcel, deferred: list[int]) -> Parcel:
        inputs = parcel.open(call.device)
        output = call.run_aside(inputs, number, keeps_activations=not self.recomputes)
        result = PartResult.of(call, inputs, output)
        assert owner.link is not None
        for index in deferred:
            value = result.leaves[index].detach()
            owner.link.outputs[output_number(number, index)] = value.cpu() if self.recomputes else value
            result.leaves[index] = Absent(value.shape)
        graph = None if self.recomputes else (differentiable(inputs), output.tensors)
        self._parts[number] = _Part(call, parcel, graph)
        return Parcel.of(result)

    # ---- backward passes

    def add_gradients(self) -> None:
        """Add the gradients of all parts that the owners' current backward passes reach."""
        for owner in self._owners:
            announcement = owner.expect(kinds.BACKWARD)
            for _ in range(announcement.about if announcement else 0):
                if (message := owner.expect(kinds.GRADIENTS)) is not None:
                    self._add_gradient(owner, message)

    def _add_gradient(self, owner: Partner, message: RowMessage) -> None:
        (number, entry), (gradients,) = message.about, message.parcels
        call, parcel, graph = self._parts[number]
        self._parts[number] = _Part(call, parcel, None)
        if graph is None:
            try:
                inputs = parcel.open(call.device)
                graph = differentiable(inputs), call.run_aside(inputs, number).tensors
            except Exception as error:
                self._on_failure(error)
                owner.give_up()
                return
        call.backward_aside(graph[1], gradients.open(call.device))
        redo = functools.partial(call.repeat, parcel, number, gradients)
        self._ledger.add(MovedWork(entry, False, call.model.number, redo))
        if graph[0]:
            owner.send(kinds.INPUT_GRADIENTS, number, [Parcel.of([one.grad for one in graph[0]])])


class StandInOutputs:
    """Answers the calls of a worker that has joined. It has no samples of its own, but its script needs outputs."""

    def __init__(self) -> None:
        self._kept: dict[tuple[int, str], tuple[list[torch.Size], Tree]] = {}

    def output(self, call: Computation, inputs: Inputs) -> Any:
        """Return an earlier output for inputs of the same shapes. Its graph only leads to the inputs."""
        shapes = [one.shape for one in Tree(inputs).tensors]
        if call.key not in self._kept or self._kept[call.key][0] != shapes:
            with torch.autograd.graph.saved_tensors_hooks(lambda tensor: None, lambda nothing: nothing):
                output = Tree(call.run(inputs))
            leaves = output.with_tensors(lambda one: one.detach().requires_grad_(one.requires_grad))
            self._kept[call.key] = shapes, Tree(leaves)
        zero = sum(one.sum() * 0 for one in differentiable(inputs))
        return self._kept[call.key][1].with_tensors(lambda one: one + zero if one.requires_grad else one.clone())
