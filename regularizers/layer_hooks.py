"""Forward hooks that capture a layer's output, or a downstream tensor such as the output of its normalization."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils.hooks import RemovableHandle

from gosgd.regularizers.data_flow import Event, HookPoint, activation_input
from gosgd.regularizers.layer_selection import Layers, extract_tensor
from gosgd.utils.errors import UserError

HookPointsByLayer = Mapping[str, Sequence[HookPoint | None]]
"""Maps a layer name to where its activations are captured, with one entry per call of the layer in a forward pass.
None skips that call. If the layer is called more often than there are entries, the last entry applies."""


def make_module_hook(owner: nn.Module, action: Callable[..., None]) -> Callable[..., None]:
    """Return a hook that passes its arguments, without the module, to `action`.

    The hook is a closure, so deep-copying the model does not copy the regularizer. It is a no-op in such a copy.
    """

    def hook(module: nn.Module, *arguments: Any) -> None:
        if module is owner:
            action(*arguments)

    return hook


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


class LayerHooks:
    """Captures one activation tensor each time a layer runs, and passes it to a callback.

    Args:
        places: where to capture each layer's tensor, such as at the next ReLU's input. The default is its output.
        wants: called with a layer name; returns whether to capture the current call.
        receive: called with the layer name, the layer's inputs, the tensor and where it was captured.

    Attributes:
        functions_of_model: intercepts calls such as `F.relu` in the root module. The caller starts and stops it,
            because this object may be created during a forward pass, too late to add a pre-hook to the root module.
    """

    def __init__(
        self,
        model: nn.Module,
        layers: Layers,
        places: HookPointsByLayer,
        wants: Callable[[str], bool],
        receive: Callable[[str, tuple[Any, ...], Tensor, HookPoint | None], None],
    ) -> None:
        self._places, self._wants, self._receive = places, wants, receive
        self._calls: dict[str, int] = {}  # index of each layer's next call in this forward pass
        self._waiting: list[tuple[str, tuple[Any, ...], HookPoint, int]] = []
        """Layers that ran but await a downstream hook: (name, inputs, where to capture, hook calls left to skip)."""
        self.functions_of_model: _ActivationInterceptor | None = None
        self._handles: list[RemovableHandle] = []
        for name, layer in layers.items():
            self._watch_layer(name, layer)
        events = {
            point.event
            for name, calls in places.items()
            for point in calls
            if point and point.event != ("output", name)
        }
        for event in sorted(events):
            self._watch_event(event, model.get_submodule(event[1]))

    def _watch_layer(self, name: str, layer: nn.Module) -> None:
        hook = make_module_hook(layer, lambda inputs, output: self._after_layer(name, inputs, output))
        self._handles.append(layer.register_forward_hook(hook))

    def _watch_event(self, event: Event, module: nn.Module) -> None:
        kind, name = event
        if kind == "output":
            hook = make_module_hook(module, lambda inputs, output: self._on_event(event, output))
            self._handles.append(module.register_forward_hook(hook))
        elif kind == "input":
            hook = make_module_hook(module, lambda inputs: self._on_event(event, inputs))
            self._handles.append(module.register_forward_pre_hook(hook))
        elif name:
            interceptor = _ActivationInterceptor(lambda tensor: self._on_event(event, tensor))
            self._handles += [
                module.register_forward_pre_hook(make_module_hook(module, interceptor.start)),
                module.register_forward_hook(
                    make_module_hook(module, interceptor.stop), prepend=True, always_call=True
                ),
            ]
        else:
            self.functions_of_model = _ActivationInterceptor(lambda tensor: self._on_event(event, tensor))

    def _after_layer(self, name: str, inputs: tuple[Any, ...], output: Any) -> None:
        hook_points, call_index = self._places.get(name, ()), 0
        if len(hook_points) > 1:
            call_index = self._calls.get(name, 0)
            self._calls[name] = min(call_index + 1, len(hook_points) - 1)
        if not self._wants(name):
            return
        point = hook_points[call_index] if hook_points else None
        if not hook_points or (point is not None and point.event == ("output", name)):
            self._capture_tensor(name, inputs, output, point)
        elif point is not None:
            self._waiting = [*self._waiting, (name, inputs, point, point.skipped)]

    def _on_event(self, event: Event, result: Any) -> None:
        pending_captures, self._waiting = self._waiting, []
        for name, inputs, point, events_to_skip in pending_captures:
            if point.event != event:
                self._waiting.append((name, inputs, point, events_to_skip))
            elif events_to_skip:
                self._waiting.append((name, inputs, point, events_to_skip - 1))
            else:
                self._capture_tensor(name, inputs, result, point)

    def _capture_tensor(self, name: str, inputs: tuple[Any, ...], result: Any, point: HookPoint | None) -> None:
        tensor = extract_tensor(result)
        if tensor is None:
            raise UserError(
                f"got a {type(result).__name__} from layer {name!r}, expected a tensor; leave this layer out of"
                " `layers`"
            )
        self._receive(name, inputs, tensor, point)

    def unfinished(self) -> list[str]:
        """Return the layers that ran, but whose activations were not captured because a downstream hook never fired."""
        return [name for name, *_ in self._waiting]

    def reset(self) -> None:
        self._calls, self._waiting = {}, []

    def remove(self) -> None:
        for handle in self._handles:
            handle.remove()
