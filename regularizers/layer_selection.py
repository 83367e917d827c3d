"""Selection of a model's layers, automatically or by name pattern, and their output shapes.

Layers are named as in `model.named_modules()`, so a module that runs twice in a forward pass has only one name.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from fnmatch import fnmatchcase
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.conv import _ConvNd
from torch.nn.modules.linear import NonDynamicallyQuantizableLinear
from torch.utils.hooks import RemovableHandle

from gosgd.utils.errors import UserError
from gosgd.utils.module_names import without_compile_wrappers

Layers = dict[str, nn.Module]


def linear_layers(model: nn.Module) -> Layers:
    """All linear and convolution layers of a model by name, in order."""
    return {
        name: module
        for name, module in model.named_modules()
        if isinstance(module, (nn.Linear, _ConvNd))
        and not isinstance(module, NonDynamicallyQuantizableLinear)  # nn.MultiheadAttention never calls its out_proj
    }


def _without_adapter(layer: nn.Module) -> nn.Module:
    """Return the base layer of a PEFT adapter such as LoRA, or the module itself if it has no adapter."""
    return getattr(layer, "base_layer", layer)


def _is_dense(layer: nn.Module) -> bool:
    """Return whether a layer is `nn.Linear` or Hugging Face's `Conv1D`, the linear layer of GPT-2."""
    return isinstance(layer, nn.Linear) or (hasattr(layer, "nf") and hasattr(layer, "weight"))


def adapter_aware_layers(model: nn.Module) -> Layers:
    """Return the linear and convolution layers, including GPT-2's `Conv1D`. A PEFT wrapper counts as one layer."""
    layers: Layers = {}
    nested_modules: set[nn.Module] = set()
    for name, module in model.named_modules():
        base_layer = _without_adapter(module)
        runs_forward = not isinstance(base_layer, NonDynamicallyQuantizableLinear)
        if module not in nested_modules and runs_forward and (_is_dense(base_layer) or isinstance(base_layer, _ConvNd)):
            layers[name] = module
            nested_modules.update(module.modules())
    return layers


def is_head(layer: nn.Module) -> bool:
    """Return whether a layer could be a classification head: a linear layer or a 1x1 convolution."""
    layer = _without_adapter(layer)
    return isinstance(layer, nn.Linear) or (isinstance(layer, _ConvNd) and set(layer.kernel_size) == {1})


def _without_heads(layers: Layers, heads: Collection[str] | None) -> Layers:
    if heads is not None:  # an adapter's layers are inside the head
        return {name: layer for name, layer in layers.items() if not any(_is_inside(name, head) for head in heads)}
    if layers and is_head(layers[next(reversed(layers))]):
        layers.popitem()
    return layers


def _is_inside(name: str, module: str) -> bool:
    return module in ("", name) or name.startswith(f"{module}.")


def preactivation_layers(
    model: nn.Module, among: Callable[[nn.Module], Layers] = linear_layers, heads: Collection[str] | None = None
) -> Layers:
    """Return the linear and convolution layers in order, excluding the output heads.

    Args:
        heads: their names. Until a forward pass has shown them, the last declared layer stands in.

    Raises:
        UserError: the model has no such layer.
    """
    layers = _without_heads(among(model), heads) or _without_heads(adapter_aware_layers(model), heads)
    if not layers:
        raise UserError(
            f"{type(model).__name__} has no linear or convolution layers before its classifier; select modules with"
            " the option `layers`"
        )
    return layers


def matches_pattern(name: str, pattern: str) -> bool:
    """Match a module's name against a glob, with or without the `_orig_mod` that `torch.compile` inserts into it."""
    return fnmatchcase(name, pattern) or fnmatchcase(without_compile_wrappers(name), pattern)


def named_layers(
    model: nn.Module, patterns: Iterable[str], among: Callable[[nn.Module], Layers] = linear_layers
) -> Layers:
    """Select modules by name or glob. If a glob matches linear or convolution layers, other module types are ignored.

    Raises:
        UserError: a pattern matches no layer.
    """
    all_modules, candidates = dict(model.named_modules()), among(model)
    # Exclude nn.Flatten from globs: in an MLP its output is just the input data, so regularizing it has no effect.
    glob_names = [name for name, module in all_modules.items() if not isinstance(module, nn.Flatten)]
    glob_names = [name for name in glob_names if not name.endswith("_orig_mod")]  # their wrappers already match
    selected_names: set[str] = set()
    for pattern in patterns:
        matches = [name for name in candidates if matches_pattern(name, pattern)]
        matches = matches or (
            [pattern] if pattern in all_modules else [name for name in glob_names if matches_pattern(name, pattern)]
        )
        if not matches:
            raise UserError(unmatched_pattern_message(pattern, candidates))
        selected_names.update(matches)
    return {name: module for name, module in all_modules.items() if name in selected_names}


def unmatched_pattern_message(pattern: str, known: Iterable[str]) -> str:
    return (
        f"got layer pattern {pattern!r}, which matches no layer; expected one that matches any of: {', '.join(known)}"
    )


def layer_loss_weights(layers: Iterable[str], weights: dict[str, float]) -> dict[str, float]:
    """Return each layer's loss weight, taken from the last pattern that matches its name (default 1).

    Raises:
        UserError: a pattern matches no layer.
    """
    names = list(layers)
    for pattern in weights:
        if not any(matches_pattern(name, pattern) for name in names):
            raise UserError(unmatched_pattern_message(pattern, names))
    return {
        name: next((weight for pattern, weight in reversed(weights.items()) if matches_pattern(name, pattern)), 1.0)
        for name in names
    }


def attribute_name(name: str) -> str:
    """Convert a layer's name to a name for a parameter or buffer, which must not be empty or contain dots."""
    return name.replace(".", "/") or "/"


def output_width(layer: nn.Module) -> int | None:
    """Number of units or channels of a layer's output; None if unknown."""
    for attribute in ("out_features", "out_channels", "num_features", "nf"):
        if isinstance(width := getattr(layer, attribute, None), int):
            return width
    return None


def is_features_last(layer: nn.Module, output: Tensor) -> bool:
    """Return whether this layer type puts the features in the last dimension of its output."""
    layer = _without_adapter(layer)
    normalizes_tokens = output.dim() == 3 and hasattr(layer, "normalized_shape")
    return _is_dense(layer) or normalizes_tokens or isinstance(layer, (nn.Embedding, nn.RNNBase, nn.MultiheadAttention))


def extract_tensor(result: Any) -> Tensor | None:
    """Extract the main tensor from a module's output, which may be a tuple or a Hugging Face output object."""
    if isinstance(result, dict):
        result = result.get("logits", result.get("last_hidden_state"))
    elif isinstance(result, (tuple, list)) and result:
        result = result[0]
    return result if isinstance(result, Tensor) else None


def at_least_float32(tensor: Tensor, copy: bool = False) -> Tensor:
    """Upcast a low-precision floating-point tensor to float32, and leave other dtypes unchanged."""
    dtype = torch.promote_types(tensor.dtype, torch.float32) if tensor.is_floating_point() else tensor.dtype
    return tensor.to(dtype, copy=copy)


def to_channels_first(layer: nn.Module, output: Tensor) -> Tensor:
    """Move the feature dimension of a layer's output to dimension 1, as in [batch, features, positions]."""
    return output.flatten(1, -2).mT if is_features_last(layer, output) and output.dim() > 2 else output


def device_and_dtype(layer: nn.Module, model: nn.Module) -> tuple[torch.device, torch.dtype]:
    """Return the device and dtype for a regularizer's state for this layer: float32, unless the layer is float64."""
    tensor = next(chain(layer.parameters(), model.parameters()), torch.empty(0, device="cpu"))
    dtype = torch.float64 if tensor.dtype == torch.float64 else torch.float32
    return tensor.device, dtype


@contextmanager
def eval_mode(model: nn.Module) -> Iterator[None]:
    """Run the model in eval mode without gradients, then restore each module's training flag."""
    training_flags = [(module, module.training) for module in model.modules()]
    model.eval()
    try:
        with torch.no_grad():
            yield
    finally:
        for module, training in training_flags:
            module.training = training


def to_args_kwargs(inputs: Any) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Convert a tensor, a sequence or a mapping of model inputs to (args, kwargs)."""
    if isinstance(inputs, Tensor):
        return (inputs,), {}
    return ((), dict(inputs)) if isinstance(inputs, Mapping) else (tuple(inputs), {})


def call(model: nn.Module, inputs: Any) -> Any:
    """Call a model with a tensor, a sequence of positional inputs or a mapping of keyword inputs."""
    args, kwargs = to_args_kwargs(inputs)
    return model(*args, **kwargs)


def try_without_cpu_autocast[Result](run: Callable[[], Result]) -> Result:
    """Try a forward pass without CPU autocast, which is very slow on many CPUs. Retry with autocast if that fails."""
    try:
        with torch.autocast("cpu", enabled=False):
            return run()
    except Exception:  # the retry raises again if the error is unrelated to autocast
        if not torch.is_autocast_enabled("cpu"):
            raise
        return run()


def run_with_hooks(model: nn.Module, inputs: Any, handles: Iterable[RemovableHandle]) -> None:
    """Run one forward pass in evaluation mode, then remove the hooks."""
    try:
        with eval_mode(model):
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
    calls_by_layer: dict[str, list[tuple[Tensor, Tensor]]] = {name: [] for name in layers}

    def make_hook(name: str) -> Any:
        def hook(module: nn.Module, inputs: tuple[Tensor, ...], output: Any) -> None:
            tensor = getattr(output, "logits", output)  # Hugging Face models return an output object
            if not isinstance(tensor, Tensor):
                raise UserError(
                    f"got a {type(output).__name__} from layer {name!r}, expected a tensor; leave this layer out of"
                    " `layers`"
                )
            calls_by_layer[name].append((inputs[0], tensor.clone()))

        return hook

    def run_forward() -> None:
        for calls in calls_by_layer.values():
            calls.clear()
        handles = [layer.register_forward_hook(make_hook(name)) for name, layer in layers.items()]
        run_with_hooks(model, example_inputs, handles)

    try_without_cpu_autocast(run_forward)
    check_layers_called([name for name, calls in calls_by_layer.items() if not calls])
    return calls_by_layer


def check_layers_called(uncalled_layers: list[str]) -> None:
    """Raise a `UserError` if the forward pass on `example_inputs` skipped any selected layer."""
    if uncalled_layers:
        raise UserError(
            f"these layers are not called in the forward pass on example_inputs: {', '.join(uncalled_layers)}; select"
            " other layers with the option `layers`"
        )
