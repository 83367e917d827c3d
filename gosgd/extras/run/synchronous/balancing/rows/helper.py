"""The helper rank's side of load balancing: computes the samples that a slow rank, their owner, has offloaded.

The samples are computed inside this rank's own call of the same module, so that the same settings apply.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gosgd.extras.run.synchronous.balancing.division import MovedWorkError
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
    """The metadata that the owner rank sends with the inputs of its offloaded samples.

    Attributes:
        module: see `Computation.key`.
        checksum: a checksum of the module's attributes, and the autocast dtype. It omits the `ignored` attributes,
            which differ between ranks without affecting the result.
        deferred: indices of the outputs that stay on the helper rank until the owner rank reads them.
    """

    module: tuple[int, str]
    checksum: tuple[int, torch.dtype | None]
    ignored: frozenset[str]
    numbers: list[int]
    deferred: list[int]


class _CheckedModule(NamedTuple):
    """The objects and variables that a module referenced during the last sample-independence check."""

    objects: list[Any]
    variables: list[tuple[str, Any]]


class _PendingPart(NamedTuple):
    """Offloaded samples whose forward pass has run, and that await their backward pass."""

    call: Computation
    inputs: Parcel
    graph: tuple[list[Tensor], list[Tensor]] | None
    """The inputs that require gradients, and the outputs. None if the forward pass must be recomputed."""


class Helper:
    """Computes the samples that slower ranks offload to this process.

    If `recomputes` is true, the activations of offloaded samples are discarded, and recomputed during backward.
    """

    def __init__(self, ledger: WorkLedger, on_failure: Callable[[BaseException], None]) -> None:
        self._ledger = ledger
        self._on_failure = on_failure
        self._checked: dict[tuple[int, str], _CheckedModule] = {}
        self._offloaded_last_time: set[tuple[int, str]] = set()
        self._parts: dict[int, _PendingPart] = {}
        self._owners: Sequence[Partner] = ()
        self.recomputes = False

    def begin_step(self, owners: Sequence[Partner], recomputes: bool) -> None:
        """Drop the previous step's offloaded samples, and set the owner ranks to serve in this step."""
        self._parts, self._owners, self.recomputes = {}, owners, recomputes
        for owner in owners:
            owner.on_release = lambda number: self._parts.pop(number, None)

    # ---- forward passes

    def expects_rows(self, call: Computation) -> bool:
        """Return whether to compute the local batch first, because the slow rank's samples will arrive later."""
        return call.key in self._offloaded_last_time and not self.recomputes

    def serve(self, call: Computation, owner: Partner) -> bool:
        """Serve an owner rank's requests for one module call. Return True if it will split the submodules instead."""
        self._offloaded_last_time.discard(call.key)
        while (message := owner.expect(kinds.TRIAL, kinds.ROWS, kinds.NO_ROWS)) is not None:
            if message.about[0] != call.key:
                owner.give_up()
            elif message.kind == kinds.TRIAL:
                owner.send(kinds.SUMMARY, self._run_independence_check(call, message))
            elif message.kind == kinds.ROWS:
                self._answer_rows(call, owner, message)
                return False
            else:
                return bool(message.about[1])
        return False

    def _run_independence_check(self, call: Computation, message: RowMessage) -> Any:
        """Return the check's summary and the module's attributes, or an error text, or None if memory ran out."""
        try:
            state = ModuleSnapshot(call.module)
            summary = summarize(run_trial(call, message.parcels[0].open(call.device)))
        except NotDivisibleError as error:
            return str(error)
        except Exception as error:  # raised by the user's model
            return None if is_out_of_memory(error) else f"raises {type(error).__name__}"
        self._checked[call.key] = _CheckedModule(state.objects, short_variables_of(call.module))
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
        except Exception as error:  # the owner rank falls back to the full batch, which re-raises a bug in the script
            self._on_failure(error)
        changed = state.undo_changes()
        has_effect = any([changed, variables.take_back_tensors()])
        is_complete = len(results) == len(request.numbers) and not has_effect
        owner.send(kinds.OUTPUTS, is_complete, results if is_complete else [])
        if state.is_damaged:
            raise MovedWorkError(f"the model has begun to change {changed} in its forward pass")
        if is_complete:
            self._offloaded_last_time.add(call.key)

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
        self._parts[number] = _PendingPart(call, parcel, graph)
        return Parcel.of(result)

    # ---- backward passes

    def add_gradients(self) -> None:
        """Backpropagate the offloaded samples that take part in the owner ranks' current backward passes."""
        for owner in self._owners:
            announcement = owner.expect(kinds.BACKWARD)
            for _ in range(announcement.about if announcement else 0):
                if (message := owner.expect(kinds.GRADIENTS)) is not None:
                    self._add_gradient(owner, message)

    def _add_gradient(self, owner: Partner, message: RowMessage) -> None:
        (number, entry), (gradients,) = message.about, message.parcels
        call, parcel, graph = self._parts[number]
        self._parts[number] = _PendingPart(call, parcel, None)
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
    """Provides placeholder outputs on a worker that joined later. It has no samples, but its script needs outputs."""

    def __init__(self) -> None:
        self._cached: dict[tuple[int, str], tuple[list[torch.Size], Tree]] = {}

    def output(self, call: Computation, inputs: Inputs) -> Any:
        """Return a cached output for inputs of these shapes. Its autograd graph reaches no parameters."""
        shapes = [one.shape for one in Tree(inputs).tensors]
        if call.key not in self._cached or self._cached[call.key][0] != shapes:
            with torch.autograd.graph.saved_tensors_hooks(lambda tensor: None, lambda nothing: nothing):
                output = Tree(call.run(inputs))
            leaves = output.with_tensors(lambda one: one.detach().requires_grad_(one.requires_grad))
            self._cached[call.key] = shapes, Tree(leaves)
        zero = sum(one.sum() * 0 for one in differentiable(inputs))
        return self._cached[call.key][1].with_tensors(lambda one: one + zero if one.requires_grad else one.clone())
