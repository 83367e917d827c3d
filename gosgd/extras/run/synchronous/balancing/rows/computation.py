"""An intercepted module call, which can be run again later or on other samples."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NoReturn

import torch
from torch import Tensor, nn
from torch._C._dynamo.eval_frame import set_eval_frame
from torch.nn.modules.batchnorm import _BatchNorm

from gosgd.extras.run import deviations
from gosgd.extras.run.synchronous.balancing.rows.batches import Inputs
from gosgd.extras.run.synchronous.balancing.rows.compilations import compiling_parts
from gosgd.extras.run.synchronous.balancing.rows.obstacle import NotDivisibleError
from gosgd.extras.run.synchronous.step.models import DDPModel
from gosgd.extras.run.trees import Parcel, Tree
from gosgd.trainers.torch_settings.rng_state import comparable_rng_states, temporary_seed

Gradients = Sequence[Tensor | None]

FOREIGN_DRAW = (
    "the model or a thread has drawn random numbers while gosgd had seeded the generators for load balancing; --steps"
    " equal avoids that"
)


@contextlib.contextmanager
def seeded_work(seed: int, device: torch.device) -> Iterator[None]:
    """Seed the global RNGs in this context, and record a deviation from torchrun if any thread draws from them."""
    with temporary_seed(seed, device):
        before = comparable_rng_states(device)
        yield
        if comparable_rng_states(device) != before:
            deviations.record(FOREIGN_DRAW)


class PartGuard:
    """Tracks whether a partial batch is being computed, during which side effects such as collectives are forbidden.

    Attributes:
        drawing_modules: keys of the modules that drew random numbers in the sample-independence check. The rank that
            offloads their samples reports this, so `seeded_work` need not.
    """

    def __init__(self) -> None:
        self.is_in_part = False
        self.drawing_modules: set[tuple[int, str]] = set()
        self._violation: NotDivisibleError | None = None

    @contextlib.contextmanager
    def part(self) -> Iterator[None]:
        """Mark this context as computing a partial batch, and re-raise on exit any error that `forbid` raised."""
        was_in_part, self.is_in_part, self._violation = self.is_in_part, True, None
        try:
            with compiling_parts():
                yield
        finally:
            self.is_in_part = was_in_part
        if self._violation is not None:  # the script's code swallowed the exception
            raise self._violation

    def forbid(self, what: str) -> None:
        """Raise `NotDivisibleError` if a partial batch is being computed. `what` describes the forbidden action."""
        if self.is_in_part:
            self._violation = NotDivisibleError(what)
            raise self._violation


class Computation:
    """A module together with the autocast and `torch.compile` settings under which the script called it.

    Args:
        name: the module's qualified name in its model; empty for the model itself.
        compiler: the Dynamo callback of an enclosing `torch.compile`, or None.
    """

    def __init__(
        self,
        model: DDPModel,
        name: str,
        module: nn.Module,
        forward: Callable[..., Any],
        compiler: Any,
        guard: PartGuard,
    ) -> None:
        self.model = model
        self.name = name
        self.module = module
        self.device = model.device
        self.guard = guard
        self.compiler = compiler
        self._forward = forward
        kind = self.device.type
        self.autocast = torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else None

    @property
    def key(self) -> tuple[int, str]:
        """An identifier of the module that is the same on all ranks."""
        return self.model.number, self.name

    def run(self, inputs: Inputs) -> Any:
        """Run the forward pass, compiled if the script's own call was compiled."""
        outside = set_eval_frame(self.compiler)
        try:
            return self._forward(*inputs[0], **inputs[1])
        finally:
            set_eval_frame(outside)

    def run_eagerly(self, inputs: Inputs) -> Any:
        """Run the forward pass eagerly, even if the script called the module under `torch.compile`."""
        return self._forward(*inputs[0], **inputs[1])

    @contextlib.contextmanager
    def aside(self) -> Iterator[None]:
        """Enclose an extra pass on a partial batch, and restore batch norm's running statistics afterwards."""
        batch_norms = (one for one in self.module.modules() if isinstance(one, _BatchNorm))
        statistics = [buffer.data for one in batch_norms for buffer in one.buffers(recurse=False)]
        before = [one.clone() for one in statistics]
        try:
            with self.guard.part(), torch.enable_grad():
                yield
        finally:
            if statistics:
                torch._foreach_copy_(statistics, before)

    def run_aside(self, inputs: Inputs, seed: int, keeps_activations: bool = True) -> Tree:
        """Run an extra forward pass that is reproducible from `seed`, and leaves batch norm statistics unchanged."""
        dropping = torch.autograd.graph.saved_tensors_hooks(lambda tensor: None, _reject_unpack)
        seeding = temporary_seed if self.key in self.guard.drawing_modules else seeded_work
        with (
            self.aside(),
            seeding(seed, self.device),
            torch.autocast(self.device.type, self.autocast, enabled=self.autocast is not None),
            contextlib.nullcontext() if keeps_activations else dropping,
        ):
            return Tree(self.run(inputs))

    def backward_aside(self, outputs: Sequence[Tensor], gradients: Gradients) -> None:
        """Backpropagate through a `run_aside` pass, accumulating gradients in the parameters and inputs."""
        pairs = [(one, gradient) for one, gradient in zip(outputs, gradients, strict=True) if gradient is not None]
        if pairs := [(one, gradient) for one, gradient in pairs if one.requires_grad]:
            with self.aside():  # activation checkpointing reruns the forward pass during backward
                torch.autograd.backward([one for one, _ in pairs], [gradient for _, gradient in pairs])

    def repeat(self, inputs: Parcel, seed: int, gradients: Parcel, factor: float = 1.0) -> Gradients:
        """Recompute samples, accumulate their parameter gradients times `factor`, and return the input gradients."""
        opened = inputs.open(self.device)
        scaled = [None if one is None else one * factor for one in gradients.open(self.device)]
        self.backward_aside(self.run_aside(opened, seed).tensors, scaled)
        return [one.grad for one in differentiable(opened)]

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        """Freeze the parameters to get only input gradients, since `autograd.grad` fails with reentrant checkpoints."""
        trained = [one for one in self.module.parameters() if one.requires_grad]
        for parameter in trained:
            parameter.requires_grad_(False)
        try:
            yield
        finally:
            for parameter in trained:
                parameter.requires_grad_(True)


def differentiable(inputs: Inputs) -> list[Tensor]:
    return [one for one in Tree(inputs).tensors if one.requires_grad]


def _reject_unpack(nothing: None) -> NoReturn:
    raise NotDivisibleError("computes gradients inside its forward pass")
