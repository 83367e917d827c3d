"""Lets one piece of code compute with NumPy on a CPU, and with torch on a GPU.

A message needs dozens of operations on short vectors, such as one value per group of weights. Their time is almost all
call overhead, which is several times lower in NumPy. Such code uses only what both libraries have in common.
"""

from collections.abc import Sequence
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor

Array = Any
"""A result of `as_array`, or of operations on such results."""

_ROW_LENGTH, _SAMPLED_ROWS = 64, 64


def as_array(tensor: Tensor) -> Array:
    """Return a NumPy view of the tensor if there is one, and otherwise the tensor."""
    has_view = tensor.is_cpu and tensor.dtype != torch.bfloat16
    return tensor.numpy() if has_view else tensor


def as_tensor(array: Array) -> Tensor:
    """Return a tensor that shares the array's memory."""
    return array if isinstance(array, Tensor) else torch.from_numpy(array)


def namespace(array: Array) -> ModuleType:
    """Return the library whose functions and dtypes suit the array."""
    return np if isinstance(array, np.ndarray) else torch


def astype(array: Array, dtype: Any) -> Array:
    """Convert to a dtype of the array's `namespace`, without a copy if possible."""
    return array.astype(dtype, copy=False) if isinstance(array, np.ndarray) else array.to(dtype)


def join(arrays: Sequence[Array], axis: int = 0) -> Array:
    """Concatenate arrays. A single one is not copied."""
    return arrays[0] if len(arrays) == 1 else namespace(arrays[0]).concatenate(arrays, axis=axis)


def fill(array: Array, number: int) -> None:
    """Set all elements, without a copy from the host to a GPU."""
    (array.fill if isinstance(array, np.ndarray) else array.fill_)(number)


def sum_of_squares(vector: Array) -> Array:
    """Return the dot product with itself. NumPy's `dot` would start threads that compete with those of torch."""
    return np.einsum("i,i->", vector, vector) if isinstance(vector, np.ndarray) else torch.dot(vector, vector)


def sum_by_index(values: Array, index: Array, count: int) -> Array:
    """Return `count` sums, of which number i adds the values whose index is i."""
    if isinstance(values, np.ndarray):
        return np.bincount(index, values, count).astype(values.dtype)
    return values.new_zeros(count).index_add_(0, index, values)


def sample_rows(vector: Array) -> Array:
    """Return a view of evenly spaced runs of 64 consecutive elements."""
    rows = len(vector) // _ROW_LENGTH
    return vector[: rows * _ROW_LENGTH].reshape(rows, _ROW_LENGTH)[:: max(1, rows // _SAMPLED_ROWS)]
