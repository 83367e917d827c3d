"""A call of a module, which can be repeated for other rows and at a later time."""

from __future__ import annotations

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
    """Seed the global generators in a block, and record a deviation if the block or another thread draws from them."""
    with temporary_seed(seed, device):
        before = comparable_rng_states(device)
        yield
        if comparable_rng_states(device) != before:
            deviations.record(FOREIGN_DRAW)


class PartGuard:
    """Knows whether a part of a batch is being computed, in which the script must not reach beyond the module.

    Attributes:
        drawing_modules: the keys of those that have drawn random numbers in an experiment, which their owner reports.
    """

    def __init__(self) -> None:
        self.is_in_part = False
        self.drawing_modules: set[tuple[int, str]] = set()
        self._obstacle: NotDivisibleError | None = None

    @contextlib.contextmanager
    def part(self) -> Iterator[None]:
        """Mark a block as the computation of a part of a batch, and raise what `forbid` has found in it."""
        was_in_part, self.is_in_part, self._obstacle = self.is_in_part, True, None
        try:
            with compiling_parts():
                yield
        finally:
            self.is_in_part = was_in_part
        if self._obstacle is not None:  # the script has caught it
            raise self._obstacle

    def forbid(self, what: str) -> None:
        """Raise a `NotDivisibleError` in a part, before the module does something that would show the division."""
        if self.is_in_part:
            self._obstacle = NotDivisibleError(what)
            raise self._obstacle


class Computation:
    """A module with the settings in which the script has called it.

    Args:
        name: of the module in its model; empty for the model itself.
        compiler: the callback of an enclosing `torch.compile`, or None.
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
        """Names the module on all ranks."""
        return self.model.number, self.name

    def run(self, inputs: Inputs) -> Any:
        """Make the forward pass, compiled if the script's own is."""
        outside = set_eval_frame(self.compiler)
        try:
            return self._forward(*inputs[0], **inputs[1])
        finally:
            set_eval_frame(outside)

    def run_eagerly(self, inputs: Inputs) -> Any:
        """Make the forward pass without the compiler of an enclosing `torch.compile`."""
        return self._forward(*inputs[0], **inputs[1])

    @contextlib.contextmanager
    def aside(self) -> Iterator[None]:
        """Let passes in a block leave no trace in the statistics of batch normalization."""
        norms = (one for one in self.module.modules() if isinstance(one, _BatchNorm))
        statistics = [buffer.data for one in norms for buffer in one.buffers(recurse=False)]
        before = [one.clone() for one in statistics]
        try:
            with self.guard.part(), torch.enable_grad():
                yield
        finally:
            if statistics:
                torch._foreach_copy_(statistics, before)

    def run_aside(self, inputs: Inputs, seed: int, keeps_activations: bool = True) -> Tree:
        """Make a forward pass that has the same result whenever it is repeated with the same seed."""
        dropping = torch.autograd.graph.saved_tensors_hooks(lambda tensor: None, _is_dropped)
        seeding = temporary_seed if self.key in self.guard.drawing_modules else seeded_work
        with (
            self.aside(),
            seeding(seed, self.device),
            torch.autocast(self.device.type, self.autocast, enabled=self.autocast is not None),
            contextlib.nullcontext() if keeps_activations else dropping,
        ):
            return Tree(self.run(inputs))

    def backward_aside(self, outputs: Sequence[Tensor], gradients: Gradients) -> None:
        """Add the gradient of a pass of `run_aside` to the parameters and the inputs."""
        pairs = [(one, gradient) for one, gradient in zip(outputs, gradients, strict=True) if gradient is not None]
        if pairs := [(one, gradient) for one, gradient in pairs if one.requires_grad]:
            with self.aside():  # checkpoints repeat forward passes
                torch.autograd.backward([one for one, _ in pairs], [gradient for _, gradient in pairs])

    def repeat(self, inputs: Parcel, seed: int, gradients: Parcel, factor: float = 1.0) -> Gradients:
        """Compute some rows, add their gradient times a factor to the parameters, and return that of the inputs."""
        opened = inputs.open(self.device)
        scaled = [None if one is None else one * factor for one in gradients.open(self.device)]
        self.backward_aside(self.run_aside(opened, seed).tensors, scaled)
        return [one.grad for one in differentiable(opened)]

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        """Give the parameters no gradient in a block. `autograd.grad` would fail with reentrant checkpoints."""
        trained = [one for one in self.module.parameters() if one.requires_grad]
        for parameter in trained:
            parameter.requires_grad_(False)
        try:
            yield
        finally:
            for parameter in trained:
                parameter.requires_grad_(True)


def differentiable(inputs: Inputs) -> list[Tensor]:
    """Return the inputs that need a gradient."""
    return [one for one in Tree(inputs).tensors if one.requires_grad]


def _is_dropped(nothing: None) -> NoReturn:
    raise NotDivisibleError("computes gradients inside its forward pass")
