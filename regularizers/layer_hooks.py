"""Hooks that take a tensor for each call of a layer, at the place that `data_flow` has found for it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils.hooks import RemovableHandle

from gosgd.regularizers.data_flow import Event, HookPoint, activation_input
from gosgd.regularizers.layer_selection import Layers, tensor_of
from gosgd.utils.errors import UserError

Places = Mapping[str, Sequence[HookPoint | None]]
"""For each layer the place of each call, or None to leave it out. The last entry also serves further calls."""


def hook_of(owner: nn.Module, action: Callable[..., None]) -> Callable[..., None]:
    """Return a hook that passes its arguments, without the module, to `action`.

    It does nothing in a copy of the model. Because it is no method, that copy contains no copy of the regularizer.
    """

    def hook(module: nn.Module, *arguments: Any) -> None:
        if module is owner:
            action(*arguments)

    return hook


class _ActivationCalls(TorchFunctionMode):
    """Reports the inputs of the activation functions in one module. No hook sees the sum in `F.relu(a + b)`."""

    def __init__(self, report: Callable[[Tensor], None]) -> None:
        super().__init__()
        self._report = report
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
    """After each call of a layer, waits for the event of its place and passes on the tensor.

    Args:
        places: a layer without an entry yields its own output.
        wants: tells from the name of a layer whether its present call counts.
        receive: gets the name of the layer, its inputs, the tensor and its place.

    Attributes:
        functions_of_model: the caller starts and stops it around each pass. A hook would miss a pass that has begun.
    """

    def __init__(
        self,
        model: nn.Module,
        layers: Layers,
        places: Places,
        wants: Callable[[str], bool],
        receive: Callable[[str, tuple[Any, ...], Tensor, HookPoint | None], None],
    ) -> None:
        self._places, self._wants, self._receive = places, wants, receive
        self._calls: dict[str, int] = {}
        self._waiting: list[tuple[str, tuple[Any, ...], HookPoint, int]] = []
        """Layer, inputs, place and the number of events that are still to be skipped."""
        self.functions_of_model: _ActivationCalls | None = None
        self._handles: list[RemovableHandle] = []
        for name, layer in layers.items():
            self._watch_layer(name, layer)
        events = {one.event for name, calls in places.items() for one in calls if one and one.event != ("output", name)}
        for event in sorted(events):
            self._watch_event(event, model.get_submodule(event[1]))

    def _watch_layer(self, name: str, layer: nn.Module) -> None:
        hook = hook_of(layer, lambda inputs, output: self._after_layer(name, inputs, output))
        self._handles.append(layer.register_forward_hook(hook))

    def _watch_event(self, event: Event, module: nn.Module) -> None:
        kind, name = event
        if kind == "output":
            hook = hook_of(module, lambda inputs, output: self._at_event(event, output))
            self._handles.append(module.register_forward_hook(hook))
        elif kind == "input":
            hook = hook_of(module, lambda inputs: self._at_event(event, inputs))
            self._handles.append(module.register_forward_pre_hook(hook))
        elif name:
            functions = _ActivationCalls(lambda tensor: self._at_event(event, tensor))
            self._handles += [
                module.register_forward_pre_hook(hook_of(module, functions.start)),
                module.register_forward_hook(hook_of(module, functions.stop), prepend=True, always_call=True),
            ]
        else:
            self.functions_of_model = _ActivationCalls(lambda tensor: self._at_event(event, tensor))

    def _after_layer(self, name: str, inputs: tuple[Any, ...], output: Any) -> None:
        places, earlier = self._places.get(name, ()), 0
        if len(places) > 1:
            earlier = self._calls.get(name, 0)
            self._calls[name] = min(earlier + 1, len(places) - 1)
        if not self._wants(name):
            return
        place = places[earlier] if places else None
        if not places or (place is not None and place.event == ("output", name)):
            self._deliver(name, inputs, output, place)
        elif place is not None:
            self._waiting = [*self._waiting, (name, inputs, place, place.skipped)]

    def _at_event(self, event: Event, result: Any) -> None:
        waiting, self._waiting = self._waiting, []
        for name, inputs, place, to_skip in waiting:
            if place.event != event:
                self._waiting.append((name, inputs, place, to_skip))
            elif to_skip:
                self._waiting.append((name, inputs, place, to_skip - 1))
            else:
                self._deliver(name, inputs, result, place)

    def _deliver(self, name: str, inputs: tuple[Any, ...], result: Any, place: HookPoint | None) -> None:
        tensor = tensor_of(result)
        if tensor is None:
            raise UserError(
                f"got a {type(result).__name__} from layer {name!r}, expected a tensor; leave this layer out of"
                " `layers`"
            )
        self._receive(name, inputs, tensor, place)

    def unfinished(self) -> list[str]:
        """Return the layers whose output has not arrived at its place."""
        return [name for name, *_ in self._waiting]

    def reset(self) -> None:
        """Forget the calls of the last pass."""
        self._calls, self._waiting = {}, []

    def remove(self) -> None:
        """Remove the hooks from the model."""
        for handle in self._handles:
            handle.remove()
