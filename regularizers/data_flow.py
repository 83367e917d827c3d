"""Traces a forward pass to find the activation function that each layer's output feeds into.

The tracer tags each linear or convolution output with its layer. Operations such as normalization, addition and pooling
pass the tag on to their result; activation functions and matrix products do not. If several inputs are tagged, as in a
residual sum, the result gets the tag of the layer that is furthest from the model's input.
"""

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
    all_names = [*names, *(f"{name}_" for name in names)]
    namespaces = (torch, nn.functional, Tensor)
    return frozenset(getattr(space, attr) for space in namespaces for attr in all_names if hasattr(space, attr))


_ACTIVATIONS = _torch_functions_named(
    *("relu", "relu6", "leaky_relu", "prelu", "rrelu", "threshold", "elu", "selu", "celu", "gelu", "erf", "silu"),
    *("glu", "mish", "hardswish", "hardtanh", "hardsigmoid", "softplus", "softsign", "sigmoid", "logsigmoid", "tanh"),
    "sin",
)
_CLAMP_FUNCTIONS = _torch_functions_named("clamp", "clamp_min", "clip")
_FEATURE_MIXING_OPS = re.compile(
    r"(bi)?linear|conv.*|.*mm|r?matmul|einsum|tensordot|.*attention.*|.*softmax|(lstm|gru|rnn).*"
)
_ELEMENTWISE_OPS = re.compile(r"[ri]?(add|sub|mul|div|truediv|pow)|neg|square|to|float|clone|contiguous")
_NORMALIZATION_OPS = re.compile(r".*norm|r?sqrt")


class _TracingState(threading.local):
    is_active = False
    """True while `trace` runs the model to inspect its structure. Regularizers record no activations meanwhile."""


tracing = _TracingState()

Event = tuple[Literal["output", "input", "function"], str]
"""A moment in the forward pass, as (kind, module name). The kind is `input` when the module is entered, `output` when
it returns, and `function` when it calls an activation function such as `F.relu`."""


class HookPoint(NamedTuple):
    """The point in the forward pass at which a hook can capture a tensor."""

    event: Event
    skipped: int  # times that the hook fires for other tensors first, as when several layers share one `nn.ReLU`
    shape: tuple[int, ...]
    axis: int  # feature dimension: 1 for [batch, channels, ...], or -1 for [batch, seq, features]


@dataclass
class TracedModuleCall:
    """Where hooks can capture the output of one module call: directly, after normalization, or at the activation."""

    time: int  # logical time at which the call returned, counted in module entries, exits and activation calls
    output: HookPoint
    normalized: HookPoint | None = None  # output of a normalization layer that directly follows
    activated: HookPoint | None = None  # input of the first activation function that follows
    is_hidden: bool = False  # the layer's result goes on into a matrix product or a convolution
    is_returned: bool = False  # it reaches the model's output without one


ForwardTrace = dict[str, list[TracedModuleCall]]
"""Result of tracing a forward pass: for each module name, one record per call that returned a tensor."""


@dataclass(eq=False)
class _TensorInfo:
    """Records which layer a tensor comes from, and where a hook can capture it."""

    source: TracedModuleCall | None  # the layer call that produced the tensor
    depth: int  # number of layers on the longest path from the model's input
    axis: int | None  # feature dimension, if known
    is_normalized: bool = False
    place: HookPoint | None = None  # earliest point at which a hook can capture the tensor
    # If this tensor was computed elementwise from a single tensor x, the record of x. A hand-written GELU calls
    # tanh(c (x + 0.044715 x³)), and this link identifies x, rather than the input of tanh, as the pre-activation.
    argument: _TensorInfo | None = None
    last_layers: frozenset[str] = frozenset()  # those that it was computed from since the last matrix product


def activation_input(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Tensor | None:
    """Return the input tensor if `function` is an activation function (including a clamp at 0), else None."""
    if function in _CLAMP_FUNCTIONS:
        clamp_min = args[1] if len(args) > 1 else kwargs.get("min")
        if not isinstance(clamp_min, (int, float)) or clamp_min != 0:
            return None
    elif function not in _ACTIVATIONS:
        return None
    return args[0] if args else kwargs.get("input")


def _op_name(function: Callable[..., Any]) -> str:
    """Return an operation's name without surrounding underscores, so `add`, `add_` and `__add__` all match."""
    return getattr(function, "__name__", "").strip("_")


def _tensor_leaves(values: Any) -> list[Tensor]:
    return [value for value in tree_leaves(values) if isinstance(value, Tensor)]


def _feature_axis_after_op(result: Tensor, operand: Tensor, axis: int | None) -> int | None:
    """Return which dimension of `result` holds the features, given that dimension `axis` of `operand` does."""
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

    def _hook_point(self, event: Event, tensor: Tensor, info: _TensorInfo) -> HookPoint:
        """Describe how a hook can capture `tensor` in later passes. Call this before adding `event` to `_events`."""
        num_to_skip = self._events[info.source.time :].count(event) if info.source else 0
        features_last = tensor.dim() > 2 and info.axis == tensor.dim() - 1
        return HookPoint(event, num_to_skip, tuple(tensor.shape), -1 if features_last else 1)

    def enter(self, name: str, module: nn.Module, inputs: tuple[Any, ...]) -> None:
        info = self._values.get(inputs[0]) if inputs and isinstance(inputs[0], Tensor) else None
        if info is not None and (info.argument or info).place is None:
            info.place, info.argument = self._hook_point(("input", name), inputs[0], info), None
        self._events.append(("input", name))
        self._running.append((name, info))

    def leave(self, name: str, module: nn.Module, inputs: Any, result: Any) -> None:
        _, input_info = self._running.pop()
        if (output := extract_tensor(result)) is not None:
            self._record_output(name, module, output, input_info)
        self._events.append(("output", name))

    def _record_output(self, name: str, module: nn.Module, output: Tensor, input_info: _TensorInfo | None) -> None:
        info = self._values.get(output) or _TensorInfo(None, 0, None)
        if name in self._layers:
            info = _TensorInfo(None, info.depth + 1, 1, last_layers=frozenset([name]))
        if is_features_last(module, output):
            info.axis = output.dim() - 1
        point = self._hook_point(("output", name), output, info)
        call = TracedModuleCall(len(self._events) + 1, point._replace(skipped=0))
        self.flow.setdefault(name, []).append(call)
        if name in self._layers:
            info.source = call
        elif info.source and info.is_normalized and input_info and input_info.place == info.source.output:
            info.source.normalized = info.source.normalized or point
        info.place, info.argument = info.place or point, None
        self._values[output] = info

    def __torch_function__(self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        operands = [tensor for tensor in _tensor_leaves((args, kwargs)) if tensor.dim()]
        versions = {id(tensor): tensor._version for tensor in operands if tensor in self._values}
        if (preactivation := activation_input(func, args, kwargs)) is not None:
            self._record_activation(preactivation)
        result = func(*args, **kwargs)
        if versions:
            op_name = _op_name(func)
            stops_tracking = preactivation is not None or bool(_FEATURE_MIXING_OPS.fullmatch(op_name))
            last_layers = self.last_layers(operands)
            if _FEATURE_MIXING_OPS.fullmatch(op_name) and not op_name.endswith("softmax"):
                for call in self.calls_of(last_layers):
                    call.is_hidden = True
                last_layers = frozenset()
            for tensor in _tensor_leaves(args[0] if op_name == "setitem" else result):
                if versions.get(id(tensor)) != tensor._version:  # skip operands that were returned unchanged
                    self._values[tensor] = self._propagate(tensor, op_name, operands, stops_tracking)
                    self._values[tensor].last_layers = last_layers
        return result

    def last_layers(self, values: Any) -> frozenset[str]:
        tracked = [self._values[tensor] for tensor in _tensor_leaves(values) if tensor in self._values]
        return frozenset(name for info in tracked for name in info.last_layers)

    def calls_of(self, layers: frozenset[str]) -> Iterator[TracedModuleCall]:
        return (self.flow[name][-1] for name in layers)

    def _record_activation(self, tensor: Tensor) -> None:
        info = self._values.get(tensor)
        if info is not None and info.source is not None and info.source.activated is None:
            caller, _ = self._running[-1]
            info.source.activated = (info.argument or info).place or self._hook_point(
                ("function", caller), tensor, info
            )
        self._events += [("function", name) for name, _ in self._running]

    def _propagate(self, result: Tensor, op_name: str, operands: list[Tensor], stops_tracking: bool) -> _TensorInfo:
        """Determine which layer an operation's result comes from: the deepest layer that produced an operand."""
        tracked_inputs = [(tensor, self._values[tensor]) for tensor in operands if tensor in self._values]
        operand, deepest_info = max(tracked_inputs, key=lambda pair: (pair[1].source is not None, pair[1].depth))
        infos = [info for _, info in tracked_inputs]
        result_info = _TensorInfo(
            None, max(info.depth for info in infos), _feature_axis_after_op(result, operand, deepest_info.axis)
        )
        if stops_tracking or not result.is_floating_point():
            return result_info
        origins = {info.argument or info for info in infos}
        if _ELEMENTWISE_OPS.fullmatch(op_name) and len(origins) == 1 and len(tracked_inputs) == len(operands):
            result_info.argument = origins.pop()
        is_normalized = bool(_NORMALIZATION_OPS.fullmatch(op_name)) or any(info.is_normalized for info in infos)
        return replace(result_info, source=deepest_info.source, is_normalized=is_normalized)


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
        if "torch._dynamo" in sys.modules:  # without Dynamo loaded, nothing is compiled, so avoid its slow import
            stack.enter_context(torch.compiler.set_stance("force_eager"))
        yield


def trace(model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], samples: int | None = None) -> ForwardTrace:
    """Run the model once in eval mode to find the normalization and activation function that follow each layer.

    Args:
        samples: truncate the batch to this size. If that fails or skips a layer, the full batch is used.
    """
    if samples is not None:
        with contextlib.suppress(Exception):  # errors unrelated to the batch size are raised again below
            forward_trace = trace(model, *tree_map_only(Tensor, lambda tensor: tensor[:samples], (args, kwargs)))
            if adapter_aware_layers(model).keys() <= forward_trace.keys():
                return forward_trace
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
            outputs = model(*args, **kwargs)
    for call in tracer.calls_of(tracer.last_layers(outputs)):
        call.is_returned = True
    return tracer.flow
