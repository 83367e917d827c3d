"""Chooses which layers to regularize by default, and where in the forward pass to capture their activations."""

from collections.abc import Sequence

from torch import nn

from gosgd.regularizers.data_flow import ForwardTrace, HookPoint, TracedModuleCall
from gosgd.regularizers.layer_selection import Layers, adapter_aware_layers, is_head
from gosgd.utils.stored_selection import selects_by_order


def activated_layers(model: nn.Module, flow: ForwardTrace) -> Layers:
    """Return the layers that feed an activation function, excluding the logits even if a sigmoid follows them."""
    heads = output_heads(model, flow)
    layers = {name: layer for name, layer in adapter_aware_layers(model).items() if name in flow and name not in heads}
    return {name: layer for name, layer in layers.items() if any(call.activated for call in flow[name])}


def last_called(layers: Layers, flow: ForwardTrace) -> str | None:
    return max((name for name in layers if name in flow), key=lambda name: flow[name][-1].time, default=None)


def output_heads(model: nn.Module, flow: ForwardTrace) -> set[str]:
    """Return the linear layers and 1x1 convolutions whose results leave the model without entering another layer."""
    layers = {name: layer for name, layer in adapter_aware_layers(model).items() if name in flow}
    last_name = last_called(layers, flow)  # the trace cannot look into every kind of output
    heads = {name for name, layer in layers.items() if is_head(layer)}
    if selects_by_order():
        return {name for name in heads if name == last_name and len(flow[name]) == 1}
    returned = {name for name in heads if name == last_name or flow[name][-1].is_returned}
    return {name for name in returned if not any(call.is_hidden for call in flow[name])}


def choose_hook_points(calls: Sequence[TracedModuleCall], at_activation: bool) -> list[HookPoint | None]:
    """Choose where to capture a layer's activations, for each time that it runs. None means to skip that call.

    Args:
        at_activation: capture the pre-activation instead of the layer's output. If no activation function follows
            the layer, capture the output of its normalization, if any.
    """
    if not at_activation:
        return [call.output for call in calls]
    if any(call.activated for call in calls):
        return [call.activated for call in calls]
    return [call.normalized or call.output for call in calls]


def describe_hook_point(model: nn.Module, layer: str, place: HookPoint) -> str:
    """Describe the captured tensor for the user, for example `16 units, the output of bn1 (BatchNorm2d)`."""
    kind, name = place.event
    label = f"{name or 'the model'} ({type(model.get_submodule(name)).__name__})"
    location = f"the input of an activation function in {label}" if kind == "function" else f"the {kind} of {label}"
    num_units = place.shape[place.axis] if len(place.shape) > 1 else 1
    return f"{num_units:,} units, {'its own output' if place.event == ('output', layer) else location}"
