"""Connects offloaded samples to the autograd graph of their owner rank, while a helper rank computes them."""

import functools
import weakref
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gosgd.extras.run import deviations
from gosgd.extras.run.synchronous.balancing.ledger import MovedWork, WorkLedger
from gosgd.extras.run.synchronous.balancing.rows import partner as kinds
from gosgd.extras.run.synchronous.balancing.rows.batches import Inputs
from gosgd.extras.run.synchronous.balancing.rows.computation import Computation, Gradients, differentiable
from gosgd.extras.run.synchronous.balancing.rows.graphs import Graph
from gosgd.extras.run.synchronous.balancing.rows.partner import Partner
from gosgd.extras.run.trees import Parcel, Tree


class Absent(NamedTuple):
    """Placeholder for an output that stays on the helper rank until the script reads it."""

    shape: torch.Size


class PartResult(NamedTuple):
    """The result of the forward pass on one part of a split batch.

    Attributes:
        skeleton, leaves: the flattened output; see `Tree`. Its tensors are detached.
        parameters: indices of the module's parameters that the pass used.
    """

    skeleton: bytes
    leaves: list[Any]
    parameters: list[int]

    @classmethod
    def of(cls, call: Computation, inputs: Inputs, output: Tree) -> PartResult:
        reached = {id(leaf) for leaf in Graph.between(differentiable(inputs), output.tensors).leaves}
        parameters = [index for index, one in enumerate(call.module.parameters()) if id(one) in reached]
        leaves = [
            one.detach().requires_grad_(one.requires_grad) if isinstance(one, Tensor) else one for one in output.leaves
        ]
        return cls(output.skeleton, leaves, parameters)


class RemotePart:
    """The samples of one forward pass that a helper rank computes, as a node in the owner rank's autograd graph.

    Create it before computing the local samples. Autograd runs newer nodes first, so the local backward pass then does
    not wait for the helper rank.

    Args:
        helper: None if no rank helps, but the samples do not fit in memory together with the local ones. The
            `WorkLedger` then adds their gradient.
        on_local_gradient: called if the script needs a gradient that must be computed on this rank.

    Attributes:
        number: the ID of this part, which is also its random seed.
        is_announced: whether the current backward pass is an ordinary one, which the helper rank can run by
            accumulating into its own gradients.
    """

    def __init__(
        self,
        call: Computation,
        inputs: Inputs,
        helper: Partner | None,
        ledger: WorkLedger,
        on_local_gradient: Callable[[], None],
    ) -> None:
        self._call = call
        self._inputs = inputs
        self._ledger = ledger
        self._on_local_gradient = on_local_gradient
        self._differentiable = differentiable(inputs)
        self._parameters: list[Tensor] = []
        self._gradients: Parcel | None = None
        self.helper = helper
        self.number = ledger.new_number()
        self.parcel = Parcel.of(inputs)
        self.is_announced = False
        self._token: Tensor | None = None
        if self._differentiable:
            self._token = _InputGradients.apply(weakref.ref(self), *self._differentiable)
        if helper is not None and helper.link is not None:
            weakref.finalize(self, helper.link.released.append, self.number)

    # ---- the forward pass

    def compute_here(self) -> PartResult:
        """Run the forward pass on this rank instead of a helper rank, without saving activations."""
        inputs = self.parcel.open(self._call.device)
        return PartResult.of(self._call, inputs, self._call.run_aside(inputs, self.number, keeps_activations=False))

    def attach(self, result: PartResult, own: Sequence[Any]) -> list[Any]:
        """Attach the helper rank's outputs to the local graph. Deferred ones are NaN, with the dtypes of `own`."""
        parameters = list(self._call.module.parameters())
        self._parameters = [parameters[index] for index in result.parameters]
        leaves = [
            like.new_full((), torch.nan).expand(one.shape).requires_grad_(like.requires_grad)
            if isinstance(one, Absent)
            else one
            for one, like in zip(result.leaves, own, strict=True)
        ]
        # With reentrant checkpointing, the graph may contain no parameter, so add an input that requires gradients.
        token = self._token if self._token is not None else torch.zeros((), device="cpu", requires_grad=True)
        self._token = None
        tensors = [one for one in leaves if isinstance(one, Tensor)]
        attached = iter(_Outputs.apply(self, tensors, token, *self._differentiable, *self._parameters))
        return [next(attached) if isinstance(one, Tensor) else one for one in leaves]

    def fetcher(self, index: int) -> Callable[[], Tensor]:
        """Return a function that downloads a deferred output. The helper rank keeps it while the function exists."""
        helper, call, parcel, seed = self.helper, self._call, self.parcel, self.number
        assert helper is not None and helper.link is not None
        link, number = helper.link, output_number(seed, index)
        versions = [one._version for one in call.module.parameters()]

        def fetch() -> Tensor:
            if (value := link.fetch(number, helper.is_alive)) is not None:
                return value
            if versions != [one._version for one in call.module.parameters()]:
                deviations.warn(
                    f"rank {helper.rank} failed while computing another rank's samples, so their outputs were"
                    " recomputed with newer weights"
                )
            value = call.run_aside(parcel.open(call.device), seed, keeps_activations=False).leaves[index]
            return value.detach()  # type: ignore[no-any-return]

        weakref.finalize(fetch, link.released.append, number)
        return fetch

    # ---- the backward pass

    def send_gradients(self, gradients: Gradients) -> None:
        """Send the output gradients to the helper rank, which backpropagates them into its own parameter gradients."""
        self.is_announced = False
        self._gradients = parcel = Parcel.of([None if one is None else one.detach() for one in gradients])
        entry = self._ledger.new_number()
        redo = functools.partial(self._call.repeat, self.parcel, self.number, parcel)
        self._ledger.add(MovedWork(entry, True, self._call.model.number, redo))
        if self.helper is not None:
            self.helper.send(kinds.GRADIENTS, (self.number, entry), [parcel])

    def input_gradients(self) -> Gradients:
        """Return the gradients of the inputs, or all None if `send_gradients` has not been called."""
        call, gradients, self._gradients = self._call, self._gradients, None
        if gradients is None:
            return [None] * len(self._differentiable)
        if self.helper is not None and (parcel := self.helper.input_gradients(self.number)) is not None:
            return parcel.open(call.device)  # type: ignore[no-any-return]
        with call.frozen():
            return call.repeat(self.parcel, self.number, gradients)

    def differentiate_here(self, gradients: Gradients) -> Gradients:
        """Recompute the offloaded samples locally, and return the gradients of their inputs and of the parameters."""
        self._on_local_gradient()
        creates_graph, aliases = torch.is_grad_enabled(), []

        def alias(one: Tensor) -> Tensor:
            if one.requires_grad:
                aliases.append(one.view_as(one) if creates_graph else one.detach().requires_grad_())
            return aliases[-1] if one.requires_grad else one

        with torch.enable_grad():
            outputs = self._call.run_aside(Tree(self._inputs).with_tensors(alias), self.number).tensors
        pairs = [pair for pair in zip(outputs, gradients, strict=True) if pair[1] is not None and pair[0].requires_grad]
        ends = [*aliases, *self._parameters]
        if not pairs:
            return [None] * len(ends)
        outputs, seeds = zip(*pairs, strict=True)  # type: ignore[assignment]
        return torch.autograd.grad(outputs, ends, seeds, create_graph=creates_graph, allow_unused=True)


def output_number(part: int, index: int) -> int:
    return -(part * 2**16 + index)


def part_of(node: Any) -> RemotePart | None:
    """Return the `RemotePart` that an autograd node represents, or None for any other node."""
    return node.part if type(node) is _Outputs._backward_cls else None  # type: ignore[attr-defined]


class _Outputs(torch.autograd.Function):
    """Autograd node for offloaded outputs. It takes the parameters as inputs, since DDP waits for their hooks.

    Without these inputs, a parameter that only offloaded samples use would never be marked as ready.
    """

    @staticmethod
    def forward(context: Any, part: RemotePart, outputs: list[Tensor], *inputs: Tensor) -> tuple[Tensor, ...]:
        context.part, context.inputs = part, len(inputs)
        context.set_materialize_grads(False)
        results = tuple(one.detach() for one in outputs)
        context.mark_non_differentiable(
            *(one for one, like in zip(results, outputs, strict=True) if not like.requires_grad)
        )
        return results

    @staticmethod
    def backward(context: Any, *gradients: Tensor | None) -> tuple[Tensor | None, ...]:
        if not context.part.is_announced:
            return None, None, None, *context.part.differentiate_here(gradients)
        context.part.send_gradients(gradients)
        return tuple([None] * (2 + context.inputs))


class _InputGradients(torch.autograd.Function):
    """Waits for the input gradients of offloaded samples. It is created early, so that autograd runs it late."""

    @staticmethod
    def forward(context: Any, part: Callable[[], RemotePart], *inputs: Tensor) -> Tensor:
        context.find_part = part
        context.set_materialize_grads(False)
        return inputs[0].new_zeros(())

    @staticmethod
    def backward(context: Any, gradient: Tensor | None) -> tuple[Tensor | None, ...]:
        return None, *context.find_part().input_gradients()
