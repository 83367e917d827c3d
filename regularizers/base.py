"""Base class of all regularizers: hooks on a model's layers, weighting, and the registry.

Each regularizer is one file: its options, a pure function, and a subclass of `Regularizer`. In the forward pass
`observe` extracts the data for the loss from each call of a layer; `losses` then computes one scalar for each layer.
"""

from __future__ import annotations

import logging
from abc import abstractmethod
from typing import Annotated, Any, ClassVar

import torch
from pydantic import Field
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from gosgd.configs.component_registry import Registry
from gosgd.configs.schema_base import Config
from gosgd.configs.support.errors import UserError
from gosgd.regularizers.layer_selection import Layers, factors, named_layers, preactivation_layers

REGULARIZERS: Registry[type[Regularizer]] = Registry("regularizer")
"""Regularizers by their names in the configuration."""
_log = logging.getLogger("gosgd")
_CHECKED_EVERY = 50
"""Calls between two checks that the loss is finite, on devices where the check forces a synchronization."""


class RegularizerConfig(Config):
    """Options of every regularizer.

    Attributes:
        weight: factor of the regularizer in the loss.
        layers: names of layers, or patterns such as `features.*`; by default the regularizer selects them.
        layer_weights: factors of layers by name or pattern, such as `{"head.*": 0.1}`; 1 for other layers.
    """

    weight: float = Field(default=1e-4, ge=0)
    layers: list[str] | None = Field(default=None, min_length=1)
    layer_weights: dict[str, Annotated[float, Field(ge=0)]] = Field(default_factory=dict)


class Regularizer(nn.Module):
    """A loss on the activations of a model's last forward pass: `loss = criterion(model(x), y) + regularizer(y)`.

    Args:
        model: the model to regularize. It gets forward hooks, and may be compiled or wrapped afterwards.
        example_inputs: a batch of inputs [N, ...], from which regularizers determine the shapes of their parameters.
        options: options of the regularizer, such as `weight` and `layers`.

    Attributes:
        layers: regularized layers by name.

    Raises:
        UserError: an option is invalid, a layer pattern matches nothing, or the model has no suitable layer.
    """

    Options: ClassVar[type[RegularizerConfig]]
    needs_classes: ClassVar[bool] = False
    """Whether the targets must be classes [K]; otherwise only their device is used."""

    def __init__(self, model: nn.Module, *, example_inputs: Tensor | None = None, **options: Any) -> None:
        super().__init__()
        self.options = self.Options.of(**options)
        self.layers: Layers = self.find(model)
        self._factors = factors(self.layers, self.options.layer_weights)
        self._seen: dict[str, list[Any]] = {}
        self._deferred: list[tuple[str, tuple[Tensor, ...], Tensor]] = []
        self._evaluated = False
        self._calls, self._warned = 0, False
        self._handles: list[RemovableHandle] = [model.register_forward_pre_hook(self._model_hook(model))]
        self._handles += [
            layer.register_forward_hook(self._layer_hook(name, layer)) for name, layer in self.layers.items()
        ]

    def find(self, model: nn.Module) -> Layers:
        """Select the layers to regularize: those in the options, else all layers before the classifier."""
        if self.options.layers is not None:
            return named_layers(model, self.options.layers)
        return preactivation_layers(model)

    # Hooks are functions, not methods, so that a copy of the model does not contain a copy of the regularizer.
    def _model_hook(self, model: nn.Module) -> Any:
        def hook(module: nn.Module, inputs: Any) -> None:
            if module is model:
                self._seen = {}
                self._deferred = []
                self._evaluated = False

        return hook

    def _layer_hook(self, name: str, layer: nn.Module) -> Any:
        def hook(module: nn.Module, inputs: tuple[Tensor, ...], output: Tensor) -> None:
            if module is not layer:
                return  # the hook of a copied model
            if not (module.training and torch.is_grad_enabled()):
                self._evaluated = True
                return
            if not isinstance(output, Tensor):
                raise UserError(f"got a {type(output).__name__} from layer {name!r}, expected a tensor; omit it")
            if torch.compiler.is_compiling():  # `observe` runs outside the compiled graph, in `forward`
                self._deferred.append((name, inputs, output.clone()))
                return
            if not output.numel():
                return  # an expert that no sample of the batch was sent to
            with torch.autocast(output.device.type, enabled=False):
                found = self.observe(name, inputs, output)
            if torch._C._current_graph_task_id() < 0:  # otherwise the backward pass repeats a checkpointed block
                self._seen.setdefault(name, []).append(found)

        return hook

    def scale(self, layer: str, output: Tensor, terms: int = 1) -> float:
        """Return the scale for a gradient that `observe` computes. It is the weight of the loss, and never 0.

        Args:
            output: output of the layer. The gradient has its dtype.
            terms: number of terms whose mean is the loss. In float16 it is the scale, because the gradient of a mean
                could underflow.
        """
        if output.dtype == torch.float16:
            return float(terms)
        return self.options.weight * self._factors[layer] or 1.0

    def observe(self, layer: str, inputs: tuple[Tensor, ...], output: Tensor) -> Any:
        """Return the data that `losses` needs from one call of a layer. This runs in the forward pass without autocast.

        Args:
            layer: name of the layer.
            inputs: inputs of the call.
            output: output of the call. Later layers may change it in place.
        """
        return output

    @abstractmethod
    def losses(self, seen: dict[str, list[Any]], targets: Tensor) -> dict[str, Tensor]:
        """Return the unweighted scalar loss of each layer that was called.

        Args:
            seen: the results of `observe` for each layer, one for each call.
            targets: [K] labels of the batch.
        """

    def update(self) -> None:
        """Update moving averages with the last batch. This is called after `losses`.

        On the CPU the call is omitted if the loss is not finite.
        """

    # ---- a batch that is computed in several passes, on one worker or several

    @property
    def smallest_batch(self) -> int:
        """Fewest samples for which the loss is defined."""
        return 1

    def share_of(self, start: int, fraction: float) -> float:
        """Return the factor of a pass's loss in that of the whole batch. By default the loss is a mean over samples.

        Args:
            start: index of the first sample of the pass.
            fraction: its samples, divided by those of the batch.
        """
        return fraction

    def collect_over_passes(self) -> list[Tensor]:
        """Update moving averages in `end_passes` from now on, and return the tensors to which each pass adds for that.

        The caller sets them to 0 before a batch, and sums them over the workers.
        """
        return []

    def end_passes(self) -> None:
        """Complete a batch. Every worker calls this before its update, also one that has made no pass."""

    def forward(self, targets: Tensor) -> Tensor:
        """Return the weighted loss of the last forward pass and release its activations.

        After a pass in evaluation mode or without gradients the loss is 0, and moving averages are not updated.

        Args:
            targets: [K] labels of the batch.

        Raises:
            UserError: the model has not run since the last call.
        """
        with torch.autocast(targets.device.type, enabled=False):
            for name, inputs, output in self._deferred:
                if output.numel():
                    self._seen.setdefault(name, []).append(self.observe(name, inputs, output))
        self._deferred = []
        seen, self._seen = self._seen, {}
        if not seen:
            if self._evaluated:
                self._evaluated = False
                return torch.zeros((), device=targets.device)
            raise UserError(
                "got no activations, expected a forward pass of the model in training mode before this call"
            )
        with torch.autocast(targets.device.type, enabled=False):
            found = self.losses(seen, targets)
            zero = torch.zeros((), device="cpu")  # a single number on the CPU can be added to one on any device
            total = sum((self._factors[name] * loss for name, loss in found.items()), start=zero)
            if self._finite(found, total) and self.training:
                self.update()
            return self.options.weight * total

    def _finite(self, found: dict[str, Tensor], total: Tensor) -> bool:
        """Whether the loss is finite, as far as this was checked; the first time that it is not, a warning says so."""
        self._calls += 1
        if torch.compiler.is_compiling() or (total.device.type != "cpu" and self._calls % _CHECKED_EVERY != 1):
            return True
        finite = bool(total.isfinite())
        if not finite and not self._warned:
            self._warned = True
            _log.warning(
                "activations of layer %r are NaN, infinite or too large for %s; lower the learning rate or clip"
                " gradients",
                next((name for name, loss in found.items() if not loss.isfinite()), "?"),
                type(self).__name__,
            )
        return finite

    def remove(self) -> None:
        """Remove the hooks from the model."""
        for handle in self._handles:
            handle.remove()
        self._seen = {}
        self._deferred = []
