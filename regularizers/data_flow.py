"""Traces a forward pass to find the activation function that each layer's output feeds into.

Every tensor is attributed to the layer that produced it. The attribution propagates through normalization, sums,
pooling and other operations, and stops at an activation function or a matrix product. Where branches merge, as in a
residual sum, the result is attributed to the deepest layer.
"""

from __future__ import annotations

import contextlib
import re
import sys
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map_only
from torch.utils.weak import WeakIdKeyDictionary

from gosgd.regularizers.layer_selection import (
    adapter_aware_layers,
    eval_mode,
    extract_tensor,
    is_features_last,
    try_without_cpu_autocast,
)


def _torch_functions_named(*names: str) -> frozenset[Any]:
    """Return the torch functions and tensor methods with these names, including their in-place variants."""
    forms = [*names, *(f"{name}_" for name in names)]
    owners = (torch, nn.functional, Tensor)
    return frozenset(getattr(owner, form) for owner in owners for form in forms if hasattr(owner, form))


_ACTIVATIONS = _torch_functions_named(
    *("relu", "relu6", "leaky_relu", "prelu", "rrelu", "threshold", "elu", "selu", "celu", "gelu", "erf", "silu"),
    *("glu", "mish", "hardswish", "hardtanh", "hardsigmoid", "softplus", "softsign", "sigmoid", "logsigmoid", "tanh"),
    "sin",
)
_CLAMPS = _torch_functions_named("clamp", "clamp_min", "clip")
_FEATURE_MIXING_OPS = re.compile(
    r"(bi)?linear|conv.*|.*mm|r?matmul|einsum|tensordot|.*attention.*|.*softmax|(lstm|gru|rnn).*"
)
_ELEMENTWISE_OPS = re.compile(r"[ri]?(add|sub|mul|div|truediv|pow)|neg|square|to|float|clone|contiguous")
_NORMALIZATION_OPS = re.compile(r".*norm|r?sqrt")


class _Tracing(threading.local):
    is_active = False
    """True during the extra forward pass of `trace`, which regularizers must ignore."""


tracing = _Tracing()

Event = tuple[Literal["output", "input", "function"], str]
"""(kind, module name): the module returns (output), is called (input), or calls an activation function."""


class HookPoint(NamedTuple):
    """The point in the forward pass at which a hook can capture a tensor.

    Attributes:
        skipped: occurrences of `event` to skip after the layer's call; nonzero with a shared `nn.ReLU`, for example.
        axis: the feature or channel dimension: 1, or -1 if it is the last of three or more dimensions.
    """

    event: Event
    skipped: int
    shape: tuple[int, ...]
    axis: int


@dataclass
class TracedModuleCall:
    """One traced call of a module. Only the outputs of linear and convolution layers are tracked downstream.

    Attributes:
        time: position in the event log at which the call returned.
        normalized: output of a normalization that follows directly.
        activated: input of the first activation function that follows.
    """

    time: int
    output: HookPoint
    normalized: HookPoint | None = None
    activated: HookPoint | None = None


ForwardTrace = dict[str, list[TracedModuleCall]]
"""Maps each module name to its traced calls. Calls that returned no tensor are omitted."""


@dataclass(eq=False)
class _TensorInfo:
    """Provenance of a tensor in the traced forward pass.

    Attributes:
        source: the layer call that the tensor is attributed to.
        depth: number of layers on the longest path from the model's input.
        axis: the feature dimension, if known.
        place: the earliest hook point at which the tensor is visible.
        argument: x, if this tensor is an elementwise function of x alone. For example, GPT-2's GELU computes
            tanh(c (x + 0.044715 x³)), but the pre-activation is x.
    """

    source: TracedModuleCall | None
    depth: int
    axis: int | None
    is_normalized: bool = False
    place: HookPoint | None = None
    argument: _TensorInfo | None = None


def activation_input(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Tensor | None:
    """Return the input tensor if `function` is an activation function (including a clamp at 0), else None."""
    if function in _CLAMPS:
        lowest = args[1] if len(args) > 1 else kwargs.get("min")
        if not isinstance(lowest, (int, float)) or lowest != 0:
            return None
    elif function not in _ACTIVATIONS:
        return None
    return args[0] if args else kwargs.get("input")


def _op_name(function: Callable[..., Any]) -> str:
    """Return an operation's name without surrounding underscores, so `add`, `add_` and `__add__` all match."""
    return getattr(function, "__name__", "").strip("_")


def _tensors(values: Any) -> list[Tensor]:
    return [value for value in tree_leaves(values) if isinstance(value, Tensor)]


def _feature_axis_after_op(result: Tensor, operand: Tensor, axis: int | None) -> int | None:
    """Return the feature dimension of an operation's result. In a view, it is identified by its size and stride."""
    if axis is None or axis >= operand.dim():
        return None
    if result._is_view():
        for dim in reversed(range(result.dim())):
            if (result.size(dim), result.stride(dim)) == (operand.size(axis), operand.stride(axis)):
                return dim
    return result.dim() - 1 if axis == operand.dim() - 1 else axis


class _Tracer(TorchFunctionMode):
    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.flow: ForwardTrace = {}
        self._layers = adapter_aware_layers(model)
        self._values: Any = WeakIdKeyDictionary()  # type: ignore[no-untyped-call, unused-ignore]
        self._events: list[Event] = []
        self._running: list[tuple[str, _TensorInfo | None]] = []
        """Stack of the modules that are currently executing, with their inputs."""

    def _hook_point(self, event: Event, tensor: Tensor, value: _TensorInfo) -> HookPoint:
        """Return the hook point for `event`. Call this before appending the event to the log."""
        skipped = self._events[value.source.time :].count(event) if value.source else 0
        features_last = tensor.dim() > 2 and value.axis == tensor.dim() - 1
        return HookPoint(event, skipped, tuple(tensor.shape), -1 if features_last else 1)

    def enter(self, name: str, module: nn.Module, inputs: tuple[Any, ...]) -> None:
        value = self._values.get(inputs[0]) if inputs and isinstance(inputs[0], Tensor) else None
        if value is not None and (value.argument or value).place is None:
            value.place, value.argument = self._hook_point(("input", name), inputs[0], value), None
        self._events.append(("input", name))
        self._running.append((name, value))

    def leave(self, name: str, module: nn.Module, inputs: Any, result: Any) -> None:
        _, input_info = self._running.pop()
        if (output := extract_tensor(result)) is not None:
            self._record_output(name, module, output, input_info)
        self._events.append(("output", name))

    def _record_output(self, name: str, module: nn.Module, output: Tensor, input_info: _TensorInfo | None) -> None:
        value = self._values.get(output) or _TensorInfo(None, 0, None)
        if name in self._layers:
            value = _TensorInfo(None, value.depth + 1, 1)
        if is_features_last(module, output):
            value.axis = output.dim() - 1
        point = self._hook_point(("output", name), output, value)
        call = TracedModuleCall(len(self._events) + 1, point._replace(skipped=0))
        self.flow.setdefault(name, []).append(call)
        if name in self._layers:
            value.source = call
        elif value.source and value.is_normalized and input_info and input_info.place == value.source.output:
            value.source.normalized = value.source.normalized or point
        value.place, value.argument = value.place or point, None
        self._values[output] = value

    def __torch_function__(self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        operands = [tensor for tensor in _tensors((args, kwargs)) if tensor.dim()]
        versions = {id(tensor): tensor._version for tensor in operands if tensor in self._values}
        if (activated := activation_input(func, args, kwargs)) is not None:
            self._record_activation(activated)
        result = func(*args, **kwargs)
        if versions:
            name = _op_name(func)
            stops_tracking = activated is not None or bool(_FEATURE_MIXING_OPS.fullmatch(name))
            for tensor in _tensors(args[0] if name == "setitem" else result):
                if versions.get(id(tensor)) != tensor._version:  # skip operands that were returned unchanged
                    self._values[tensor] = self._propagate(tensor, name, operands, stops_tracking)
        return result

    def _record_activation(self, tensor: Tensor) -> None:
        value = self._values.get(tensor)
        if value is not None and value.source is not None and value.source.activated is None:
            caller, _ = self._running[-1]
            value.source.activated = (value.argument or value).place or self._hook_point(
                ("function", caller), tensor, value
            )
        self._events += [("function", name) for name, _ in self._running]

    def _propagate(self, result: Tensor, name: str, operands: list[Tensor], stops_tracking: bool) -> _TensorInfo:
        """Propagate provenance from an operation's operands to its result."""
        tracked = [(tensor, self._values[tensor]) for tensor in operands if tensor in self._values]
        operand, deepest = max(tracked, key=lambda pair: (pair[1].source is not None, pair[1].depth))
        values = [value for _, value in tracked]
        derived = _TensorInfo(
            None, max(value.depth for value in values), _feature_axis_after_op(result, operand, deepest.axis)
        )
        if stops_tracking or not result.is_floating_point():
            return derived
        arguments = {value.argument or value for value in values}
        if _ELEMENTWISE_OPS.fullmatch(name) and len(arguments) == 1 and len(tracked) == len(operands):
            derived.argument = arguments.pop()
        is_normalized = bool(_NORMALIZATION_OPS.fullmatch(name)) or any(value.is_normalized for value in values)
        return replace(derived, source=deepest.source, is_normalized=is_normalized)


@contextlib.contextmanager
def _without_side_effects(model: nn.Module) -> Iterator[None]:
    """Context for an extra eager forward pass that does not affect buffers, RNG state or the autocast cache."""
    gpus = {parameter.device for parameter in model.parameters() if parameter.is_cuda}
    with contextlib.ExitStack() as stack:
        tracing.is_active = True
        stack.callback(setattr, tracing, "is_active", False)
        stack.callback(torch.clear_autocast_cache)  # weights cached under no_grad would get no gradient
        stack.enter_context(eval_mode(model))
        stack.enter_context(torch.random.fork_rng(list(gpus)))
        if "torch._dynamo" in sys.modules:  # otherwise nothing is compiled, and the import takes a second
            stack.enter_context(torch.compiler.set_stance("force_eager"))
        yield


def trace(model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], samples: int | None = None) -> ForwardTrace:
    """Run the model in evaluation mode, and return where the output of each module goes.

    Args:
        samples: truncate the batch to this size. If that fails or skips a layer, the full batch is used.
    """
    if samples is not None:
        with contextlib.suppress(Exception):  # errors unrelated to the batch size are raised again below
            flow = trace(model, *tree_map_only(Tensor, lambda tensor: tensor[:samples], (args, kwargs)))
            if adapter_aware_layers(model).keys() <= flow.keys():
                return flow
    with _without_side_effects(model):
        return try_without_cpu_autocast(partial(_run_traced, model, args, kwargs))


def _run_traced(model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> ForwardTrace:
    args, kwargs = tree_map_only(Tensor, Tensor.clone, (args, kwargs))  # the model may modify its inputs in place
    tracer = _Tracer(model)
    with contextlib.ExitStack() as hooks:
        for name, module in model.named_modules():
            if not isinstance(module, torch.jit.ScriptModule):  # ScriptModules do not support hooks
                hooks.enter_context(module.register_forward_pre_hook(partial(tracer.enter, name)))
                hooks.enter_context(module.register_forward_hook(partial(tracer.leave, name)))
        with tracer:
            model(*args, **kwargs)
    return tracer.flow
