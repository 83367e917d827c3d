"""The tensors in a batch, whatever containers a script uses."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from torch import Tensor

_DEPTH = 5


def _leaves(value: Any, depth: int = _DEPTH) -> Iterator[Any]:
    if isinstance(value, Mapping):
        value = list(value.values())
    if not isinstance(value, list | tuple):
        yield value
    elif depth:
        for item in value:
            yield from _leaves(item, depth - 1)


def tensors_in(value: Any) -> list[Tensor]:
    """Return the tensors in nested lists, tuples and mappings."""
    return [leaf for leaf in _leaves(value) if isinstance(leaf, Tensor)]


def leading_size(inputs: Any) -> int:
    """Return the rows of a batch as far as its first tensor shows them, or 0."""
    return next((len(leaf) for leaf in _leaves(inputs) if isinstance(leaf, Tensor) and leaf.dim()), 0)
