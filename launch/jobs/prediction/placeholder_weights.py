"""Tensors without data that have the shapes of those that a job exchanges, for predictions without its model."""

import math
from collections.abc import Iterable, Sequence

import torch
from torch import nn

from gosgd.gossip.weights.flat_parameters import FlatParameters

Shapes = Iterable[Sequence[int]]


def placeholder_weights(trained: Shapes, buffers: Shapes, untrained: Shapes, dtype: torch.dtype) -> FlatParameters:
    """Return a vector with these tensors. `untrained` are those of modules such as an EMA, which DDP never sends."""
    model = nn.ModuleDict({"trained": _layers(trained, dtype), "untrained": _layers(untrained, dtype)})
    for index, shape in enumerate(buffers):
        model.register_buffer(f"buffer_{index}", torch.empty(shape, dtype=dtype, device="meta"))
    flat = FlatParameters(model)
    for tensor, span in zip(flat.tensors, flat.spans, strict=True):
        if tensor.name.startswith("untrained."):
            flat.untrained[tensor.name] = span
            tensor.whole.requires_grad_(False)
    return flat


def trained_part(flat: FlatParameters) -> FlatParameters:
    """Return what DDP all-reduces of a vector. The other methods also average its untrained tensors."""
    if not flat.untrained:
        return flat
    parameters, buffers = flat.tensors[: len(flat.parameters)], flat.tensors[len(flat.parameters) :]
    trained = [one.tensor.shape for one in parameters if one.name not in flat.untrained]
    return placeholder_weights(trained, [one.tensor.shape for one in buffers], [], flat.vector.dtype)


def _layers(shapes: Shapes, dtype: torch.dtype) -> nn.ModuleList:
    return nn.ModuleList(
        nn.Linear(math.prod(shape[1:]), shape[0], bias=False, dtype=dtype, device="meta")
        if len(shape) > 1
        else nn.ParameterList([torch.empty(shape, dtype=dtype, device="meta")])
        for shape in shapes
    )
