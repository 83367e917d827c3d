"""Finds the tensors in a batch, whichever containers the script uses."""

from collections.abc import Iterable, Mapping
from typing import Any

from torch import Tensor

_DEPTH = 5


def tensors_in(value: Any) -> list[Tensor]:
    """Return the tensors in nested lists, tuples and mappings."""
    tensors: list[Tensor] = []
    _add_tensors(tensors, [value], _DEPTH)
    return tensors


def _add_tensors(tensors: list[Tensor], values: Iterable[Any], depth: int) -> None:
    for value in values:
        if isinstance(value, Tensor):
            tensors.append(value)
        elif depth and isinstance(value, (list, tuple)):
            _add_tensors(tensors, value, depth - 1)
        elif depth and isinstance(value, (dict, Mapping)):
            _add_tensors(tensors, value.values(), depth - 1)


def leading_size(inputs: Any) -> int:
    """Return the batch size, taken from the first non-scalar tensor in `inputs`, or 0 if there is none."""
    return next((tensor.shape[0] for tensor in tensors_in(inputs) if tensor.dim()), 0)
