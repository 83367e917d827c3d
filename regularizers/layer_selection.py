"""Selection of a model's layers, automatically or by name pattern, and their output shapes.

Names are those of `model.named_modules()`. A module that the model calls twice has one name and two outputs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from fnmatch import fnmatchcase
from itertools import chain
from typing import Any, TypeVar

import torch
from torch import Tensor, nn
from torch.nn.modules.conv import _ConvNd
from torch.nn.modules.linear import NonDynamicallyQuantizableLinear
from torch.utils.hooks import RemovableHandle

from gosgd.utils.errors import UserError

Layers = dict[str, nn.Module]
Result = TypeVar("Result")


def linear_layers(model: nn.Module) -> Layers:
    """All linear and convolution layers of a model by name, in order."""
    return {
        name: module
        for name, module in model.named_modules()
        if isinstance(module, (nn.Linear, _ConvNd))
        and not isinstance(module, NonDynamicallyQuantizableLinear)  # nn.MultiheadAttention only reads its weights
    }


def _without_adapter(layer: nn.Module) -> nn.Module:
    """The layer to which peft has added an adapter, such as LoRA; any other module itself."""
    return getattr(layer, "base_layer", layer)


def _is_dense(layer: nn.Module) -> bool:
    """Whether a layer is linear. That of GPT-2 in transformers is called `Conv1D`, and has `nf` units."""
    return isinstance(layer, nn.Linear) or (hasattr(layer, "nf") and hasattr(layer, "weight"))


def whole_layers(model: nn.Module) -> Layers:
    """Linear and convolution layers, also those of GPT-2. A layer and its adapter count as one."""
    layers: Layers = {}
    parts: set[nn.Module] = set()
    for name, module in model.named_modules():
        base = _without_adapter(module)
        is_called = not isinstance(base, NonDynamicallyQuantizableLinear)
        if module not in parts and is_called and (_is_dense(base) or isinstance(base, _ConvNd)):
            layers[name] = module
            parts.update(module.modules())
    return layers


def is_head(layer: nn.Module) -> bool:
    """Whether a layer can be a classifier, which is a linear layer or a 1x1 convolution."""
    layer = _without_adapter(layer)
    return isinstance(layer, nn.Linear) or (isinstance(layer, _ConvNd) and set(layer.kernel_size) == {1})


def _without_head(layers: Layers) -> Layers:
    if layers and is_head(layers[next(reversed(layers))]):
        layers.popitem()
    return layers


def preactivation_layers(model: nn.Module, among: Callable[[nn.Module], Layers] = linear_layers) -> Layers:
    """Linear and convolution layers in order, without the last one if `is_head` is true for it.

    Raises:
        UserError: the model has no such layer.
    """
    layers = _without_head(among(model)) or _without_head(whole_layers(model))
    if not layers:
        raise UserError(
            f"{type(model).__name__} has no linear or convolution layers before its classifier; select modules with"
            " the option `layers`"
        )
    return layers


def named_layers(
    model: nn.Module, patterns: Iterable[str], among: Callable[[nn.Module], Layers] = linear_layers
) -> Layers:
    """Modules by name or pattern. If a pattern such as `features.*` fits linear layers or convolutions, only these.

    Raises:
        UserError: a pattern matches no layer.
    """
    every, known = dict(model.named_modules()), among(model)
    # A model without convolutions has only an nn.Flatten of its inputs in `features`, where a loss has no effect.
    others = [name for name, module in every.items() if not isinstance(module, nn.Flatten)]
    wanted: set[str] = set()
    for pattern in patterns:
        found = [name for name in known if fnmatchcase(name, pattern)]
        found = found or ([pattern] if pattern in every else [name for name in others if fnmatchcase(name, pattern)])
        if not found:
            raise UserError(unknown_pattern(pattern, known))
        wanted.update(found)
    return {name: module for name, module in every.items() if name in wanted}


def unknown_pattern(pattern: str, known: Iterable[str]) -> str:
    """Error message for a pattern that matches no layer."""
    return (
        f"got layer pattern {pattern!r}, which matches no layer; expected one that matches any of: {', '.join(known)}"
    )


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
    for attribute in ("out_features", "out_channels", "num_features", "nf"):
        if isinstance(count := getattr(layer, attribute, None), int):
            return count
    return None


def units_last(layer: nn.Module, output: Tensor) -> bool:
    """Whether the kind of a layer implies that the units are the last dimension of its output."""
    layer = _without_adapter(layer)
    normalizes_tokens = output.dim() == 3 and hasattr(layer, "normalized_shape")
    return _is_dense(layer) or normalizes_tokens or isinstance(layer, (nn.Embedding, nn.RNNBase, nn.MultiheadAttention))


def tensor_of(result: Any) -> Tensor | None:
    """The output of a module: a tensor, the first entry of a tuple, or the logits or hidden states of transformers."""
    if isinstance(result, dict):
        result = result.get("logits", result.get("last_hidden_state"))
    elif isinstance(result, (tuple, list)) and result:
        result = result[0]
    return result if isinstance(result, Tensor) else None


def widened(tensor: Tensor, copy: bool = False) -> Tensor:
    """The tensor in float32 if it has a narrower floating type."""
    dtype = torch.promote_types(tensor.dtype, torch.float32) if tensor.is_floating_point() else tensor.dtype
    return tensor.to(dtype, copy=copy)


def units_second(layer: nn.Module, output: Tensor) -> Tensor:
    """Reshape an output to [K, D] or [K, D, positions]."""
    return output.flatten(1, -2).mT if units_last(layer, output) and output.dim() > 2 else output


def device_and_dtype(layer: nn.Module, model: nn.Module) -> tuple[torch.device, torch.dtype]:
    """Device of a layer, and dtype for its statistics: float64 for float64 layers, else float32."""
    tensor = next(chain(layer.parameters(), model.parameters()), torch.empty(0, device="cpu"))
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


def arguments_of(inputs: Any) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Positional and keyword arguments for a tensor, several tensors, or tensors by name."""
    if isinstance(inputs, Tensor):
        return (inputs,), {}
    return ((), dict(inputs)) if isinstance(inputs, Mapping) else (tuple(inputs), {})


def call(model: nn.Module, inputs: Any) -> Any:
    """Call a model with a tensor, several tensors, or tensors by name."""
    args, kwargs = arguments_of(inputs)
    return model(*args, **kwargs)


def preferring_float32(run: Callable[[], Result]) -> Result:
    """Run a forward pass without the CPU's autocast if the model allows it: many CPUs are far slower in 16 bits."""
    try:
        with torch.autocast("cpu", enabled=False):
            return run()
    except Exception:  # the second attempt raises it again
        if not torch.is_autocast_enabled("cpu"):
            raise
        return run()


def run_with_hooks(model: nn.Module, inputs: Any, handles: Iterable[RemovableHandle]) -> None:
    """Run one forward pass in evaluation mode, then remove the hooks."""
    try:
        with in_evaluation(model):
            call(model, inputs)
    finally:
        for handle in handles:
            handle.remove()


def probe(model: nn.Module, layers: Layers, example_inputs: Tensor) -> dict[str, list[tuple[Tensor, Tensor]]]:
    """Record (input, output) of every call of each layer during one forward pass in evaluation mode.

    Args:
        example_inputs: [N, ...], a batch of the model's inputs.

    Raises:
        UserError: a layer is not called.
    """
    seen: dict[str, list[tuple[Tensor, Tensor]]] = {name: [] for name in layers}

    def watch(name: str) -> Any:
        def hook(module: nn.Module, inputs: tuple[Tensor, ...], output: Any) -> None:
            found = getattr(output, "logits", output)  # a model of transformers returns them by name
            if not isinstance(found, Tensor):
                raise UserError(
                    f"got a {type(output).__name__} from layer {name!r}, expected a tensor; leave this layer out of"
                    " `layers`"
                )
            seen[name].append((inputs[0], found.clone()))

        return hook

    def run() -> None:
        for calls in seen.values():
            calls.clear()
        handles = [layer.register_forward_hook(watch(name)) for name, layer in layers.items()]
        run_with_hooks(model, example_inputs, handles)

    preferring_float32(run)
    check_reached([name for name, calls in seen.items() if not calls])
    return seen


def check_reached(missed: list[str]) -> None:
    """Raise a `UserError` if there are layers that the example has not reached."""
    if missed:
        raise UserError(
            f"these layers are not called in the forward pass on example_inputs: {', '.join(missed)}; select other"
            " layers with the option `layers`"
        )
