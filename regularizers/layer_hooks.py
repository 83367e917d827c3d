"""Forward hooks that capture a layer's output, or a downstream tensor such as the output of its normalization.

The hooks never read a layer's name, and keep their state per layer. Dynamo guards on every value that they read, so
identical blocks would otherwise be compiled one by one, and run eagerly beyond its limit of eight recompilations.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from gosgd.regularizers.data_flow import Event, HookPoint, activation_input
from gosgd.regularizers.layer_selection import Layers, extract_tensor
from gosgd.regularizers.module_hooks import ModuleHook
from gosgd.utils.errors import UserError

HookPointsByLayer = Mapping[str, Sequence[HookPoint | None]]
"""Maps a layer name to where its activations are captured, with one entry per call of the layer in a forward pass.
None skips that call. If the layer is called more often than there are entries, the last entry applies."""


class _ActivationInterceptor(TorchFunctionMode):
    """Intercepts functional activations in a module, because module hooks cannot see the input of `F.relu(a + b)`."""

    def __init__(self, report: Callable[[Tensor], None]) -> None:
        super().__init__()
        self._report = report  # called with the input of each activation function
        self._is_active = False

    def __torch_function__(self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None) -> Any:
        tensor = activation_input(func, args, kwargs or {})
        if tensor is not None:
            self._report(tensor)
        return func(*args, **(kwargs or {}))

    def start(self, *_: Any) -> None:
        if not self._is_active:
            self._is_active = True
            self.__enter__()  # type: ignore[no-untyped-call, unused-ignore]

    def stop(self, *_: Any) -> None:
        if self._is_active:
            self._is_active = False
            self.__exit__(None, None, None)  # type: ignore[no-untyped-call, unused-ignore]


class _Waiting:
    """The layers that have run and await the same downstream hook."""

    def __init__(self) -> None:
        self.calls: list[tuple[LayerCall, tuple[Any, ...], int]] = []  # (call, inputs, hook calls left to skip)


@dataclass(eq=False)
class LayerCall:
    """Where to capture the activations of one call of a layer."""

    name: str
    point: HookPoint | None = None  # None if the layer was not traced
    waiting: _Waiting | None = None  # None to capture the layer's own output
    skipped: int = 0  # a copy of `point.skipped`, because `point` contains a name


@dataclass(eq=False)
class WatchedLayer:
    """A layer with a hook, and its state."""

    name: str
    module: nn.Module
    calls: list[LayerCall | None]
    next_call: int = 0
    is_untraced: bool = False  # it did not run on the example batch, and so is not regularized
    is_missed: bool = False  # it has run, but its activations were not captured
    is_reentrant: bool = False  # its latest call was under reentrant checkpointing

    def advance(self, wraps: bool) -> LayerCall | None:
        """Count a call and return its entry. After the last entry, start again if `wraps`, or else repeat it."""
        if len(self.calls) == 1:
            return self.calls[0]
        index = self.next_call % len(self.calls) if wraps else min(self.next_call, len(self.calls) - 1)
        self.next_call = index + 1
        return self.calls[index]


class LayerHooks:
    """Captures one activation tensor each time a layer runs, and passes it to a callback.

    Args:
        places: where to capture each layer's tensor, such as at the next ReLU's input. The default is its output.
        wants: called when a layer has run; returns the call to capture, if any.
        receive: called with that call, the layer's inputs and the tensor.

    Attributes:
        functions_of_model: intercepts calls such as `F.relu` in the root module. The caller starts and stops it,
            because this object may be created during a forward pass, too late to add a pre-hook to the root module.
    """

    def __init__(
        self,
        model: nn.Module,
        layers: Layers,
        places: HookPointsByLayer,
        wants: Callable[[WatchedLayer], LayerCall | None],
        receive: Callable[[LayerCall, tuple[Any, ...], Tensor], None],
    ) -> None:
        self._wants, self._receive = wants, receive
        self._waiting: dict[Event, _Waiting] = {}
        self.layers: dict[str, WatchedLayer] = {}
        self.functions_of_model: _ActivationInterceptor | None = None
        self._handles: list[ModuleHook] = []
        for name, module in layers.items():
            points = places.get(name, ())
            if len({point and point._replace(shape=()) for point in points}) == 1:
                points = points[:1]  # no need to count the calls, which would compile each of them separately
            calls = [None if point is None else self._plan_call(name, point) for point in points]
            self.layers[name] = layer = WatchedLayer(name, module, calls or [LayerCall(name)])
            # On the root module, run before the hook that ends the pass.
            self._handles.append(ModuleHook(module, partial(self._after_layer, layer), prepend=module is model))
        for event in sorted(self._waiting):
            self._watch_event(event, model.get_submodule(event[1]))

    def _plan_call(self, name: str, point: HookPoint) -> LayerCall:
        if point.event == ("output", name):
            return LayerCall(name, point)
        return LayerCall(name, point, self._waiting.setdefault(point.event, _Waiting()), point.skipped)

    def _watch_event(self, event: Event, module: nn.Module) -> None:
        kind, name = event
        report = partial(self._on_event, self._waiting[event])
        if kind != "function":
            self._handles.append(ModuleHook(module, report, before=kind == "input", prepend=not name))
        elif name:
            interceptor = _ActivationInterceptor(report)
            self._handles += [
                ModuleHook(module, interceptor.start, before=True),
                ModuleHook(module, interceptor.stop, prepend=True, always_call=True),
            ]
        else:
            self.functions_of_model = _ActivationInterceptor(report)

    def _after_layer(self, layer: WatchedLayer, inputs: tuple[Any, ...], output: Any) -> None:
        if (call := self._wants(layer)) is None:
            return
        if call.waiting is None:
            self._capture_tensor(call, inputs, output)
        else:
            call.waiting.calls = [*call.waiting.calls, (call, inputs, call.skipped)]

    def _on_event(self, waiting: _Waiting, *arguments: Any) -> None:
        """Handle a downstream hook, whose last argument contains the tensor."""
        pending_calls, waiting.calls = waiting.calls, []
        for call, inputs, events_to_skip in pending_calls:
            if events_to_skip:
                waiting.calls.append((call, inputs, events_to_skip - 1))
            else:
                self._capture_tensor(call, inputs, arguments[-1])

    def _capture_tensor(self, call: LayerCall, inputs: tuple[Any, ...], result: Any) -> None:
        tensor = extract_tensor(result)
        if tensor is None:
            raise UserError(
                f"got a {type(result).__name__} from layer {call.name!r}, expected a tensor; leave this layer out of"
                " `layers`"
            )
        self._receive(call, inputs, tensor)

    def mark_unfinished(self) -> None:
        """Mark the layers that ran, but whose activations were not captured because a downstream hook never fired."""
        for waiting in self._waiting.values():
            for call, _, _ in waiting.calls:
                self.layers[call.name].is_missed = True
            waiting.calls = []

    def reset(self) -> None:
        for waiting in self._waiting.values():
            waiting.calls = []
        for layer in self.layers.values():
            layer.next_call = 0

    def remove(self) -> None:
        for handle in self._handles:
            handle.remove()
