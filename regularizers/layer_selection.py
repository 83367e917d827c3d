"""Selection of a model's layers, automatically or by name pattern, and their output shapes.

Names are those of `model.named_modules()`. A module that the model calls twice has one name and two outputs.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from fnmatch import fnmatchcase
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.conv import _ConvNd
from torch.nn.modules.linear import NonDynamicallyQuantizableLinear
from torch.utils.hooks import RemovableHandle

from gosgd.configs.support.errors import UserError

Layers = dict[str, nn.Module]


def linear_layers(model: nn.Module) -> Layers:
    """All linear and convolution layers of a model by name, in order."""
    return {
        name: module
        for name, module in model.named_modules()
        if isinstance(module, (nn.Linear, _ConvNd))
        and not isinstance(module, NonDynamicallyQuantizableLinear)  # nn.MultiheadAttention only reads its weights
    }


def is_head(layer: nn.Module) -> bool:
    """Whether a layer can be a classifier, which is a linear layer or a 1x1 convolution."""
    return isinstance(layer, nn.Linear) or (isinstance(layer, _ConvNd) and set(layer.kernel_size) == {1})


def preactivation_layers(model: nn.Module) -> Layers:
    """Linear and convolution layers in order, without the last one if `is_head` is true for it.

    Raises:
        UserError: the model has no such layer.
    """
    layers = linear_layers(model)
    if layers and is_head(layers[next(reversed(layers))]):
        layers.popitem()
    if not layers:
        raise UserError(
            f"got {type(model).__name__} without linear or convolution layers before its classifier, expected one"
        )
    return layers


def named_layers(model: nn.Module, patterns: Iterable[str]) -> Layers:
    """Linear and convolution layers whose names match a pattern such as `features.*`, and any module by its full name.

    Raises:
        UserError: a pattern matches no layer.
    """
    every, known = dict(model.named_modules()), linear_layers(model)
    wanted: set[str] = set()
    for pattern in patterns:
        found = [name for name in known if fnmatchcase(name, pattern)] or [name for name in every if name == pattern]
        if not found:
            raise UserError(unknown_pattern(pattern, known))
        wanted.update(found)
    return {name: module for name, module in every.items() if name in wanted}


def unknown_pattern(pattern: str, known: Iterable[str]) -> str:
    """Error message for a pattern that matches no layer."""
    return f"got layer pattern {pattern!r}, which fits no layer; expected one that fits any of: {', '.join(known)}"


def factors(layers: Iterable[str], weights: dict[str, float]) -> dict[str, float]:
    """Factor of each layer from the last pattern that matches its name, else 1.

    Raises:
        UserError: a pattern matches no layer.
    """
    names = list(layers)
    for pattern in weights:
        if not any(fnmatchcase(name, pattern) for name in names):
            raise UserError(unknown_pattern(pattern, names))
    return {
        name: next((factor for pattern, factor in reversed(weights.items()) if fnmatchcase(name, pattern)), 1.0)
        for name in names
    }


def attribute_name(name: str) -> str:
    """Convert a layer's name to a name for a parameter or buffer, which must not be empty or contain dots."""
    return name.replace(".", "/") or "/"


def width(layer: nn.Module) -> int | None:
    """Number of units or channels of a layer's output; None if unknown."""
    for attribute in ("out_features", "out_channels", "num_features"):
        if isinstance(count := getattr(layer, attribute, None), int):
            return count
    return None


def units_last(layer: nn.Module, output: Tensor) -> bool:
    """Whether the units are the last dimension: of linear layers, and of layers of transformers that return [K, T, D].

    These are layer normalizations, and `Conv1D`, the linear layer of GPT-2 in transformers.
    """
    of_transformer = output.dim() == 3 and (hasattr(layer, "normalized_shape") or hasattr(layer, "nf"))
    return isinstance(layer, nn.Linear) or of_transformer


def units_second(layer: nn.Module, output: Tensor) -> Tensor:
    """Reshape an output to [K, D] or [K, D, positions]."""
    return output.flatten(1, -2).mT if units_last(layer, output) and output.dim() > 2 else output


def device_and_dtype(layer: nn.Module) -> tuple[torch.device, torch.dtype]:
    """Device of a layer, and dtype for its statistics: float64 for float64 layers, else float32."""
    tensor = next(layer.parameters(), torch.empty(0, device="cpu"))
    wide = torch.float64 if tensor.dtype == torch.float64 else torch.float32
    return tensor.device, wide


@contextmanager
def in_evaluation(model: nn.Module) -> Iterator[None]:
    """Context in evaluation mode without gradients; afterwards every module has its previous mode."""
    modes = [(module, module.training) for module in model.modules()]
    model.eval()
    try:
        with torch.no_grad():
            yield
    finally:
        for module, training in modes:
            module.training = training


def call(model: nn.Module, inputs: Any) -> Any:
    """Call a model with a tensor, several tensors, or tensors by name."""
    if isinstance(inputs, Tensor):
        return model(inputs)
    return model(**inputs) if isinstance(inputs, dict) else model(*inputs)


def run_with_hooks(model: nn.Module, inputs: Any, handles: Iterable[RemovableHandle]) -> None:
    """Run one forward pass in evaluation mode, then remove the hooks."""
    try:
        with in_evaluation(model):
            call(model, inputs)
    finally:
        for handle in handles:
            handle.remove()


def probe(model: nn.Module, layers: Layers, example_inputs: Tensor | None) -> dict[str, list[tuple[Tensor, Tensor]]]:
    """Record (input, output) of every call of each layer during one forward pass in evaluation mode.

    Args:
        example_inputs: [N, ...], a batch of the model's inputs.

    Raises:
        UserError: `example_inputs` is None, or a layer is not called.
    """
    if example_inputs is None:
        raise UserError(
            f"got no example_inputs, expected a batch to learn the shapes of {', '.join(layers)} from: pass"
            " example_inputs=inputs of any training batch"
        )
    seen: dict[str, list[tuple[Tensor, Tensor]]] = {name: [] for name in layers}

    def watch(name: str) -> Any:
        def hook(module: nn.Module, inputs: tuple[Tensor, ...], output: Any) -> None:
            found = getattr(output, "logits", output)  # a model of transformers returns them by name
            if not isinstance(found, Tensor):
                raise UserError(f"got a {type(output).__name__} from layer {name!r}, expected a tensor; omit it")
            seen[name].append((inputs[0], found.clone()))

        return hook

    def run() -> None:
        for calls in seen.values():
            calls.clear()
        handles = [layer.register_forward_hook(watch(name)) for name, layer in layers.items()]
        run_with_hooks(model, example_inputs, handles)

    try:
        with torch.autocast("cpu", enabled=False):  # many CPUs are far slower in 16 bits
            run()
    except Exception:  # the second attempt raises it again
        if not torch.is_autocast_enabled("cpu"):
            raise
        run()  # some models accept only 16 bits
    if unseen := [name for name, calls in seen.items() if not calls]:
        raise UserError(
            f"got layers that example_inputs never reach: {', '.join(unseen)}; name others in the option `layers`"
        )
    return seen
