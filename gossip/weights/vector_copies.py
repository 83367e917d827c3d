"""Copies and interpolates flat vectors with as few passes over memory as possible."""

import torch
from torch import Tensor

from gosgd.utils.compile_with_fallback import CompiledKernel

_CPU_CHUNK_SIZE = 1 << 16
"""CPU chunk size in elements, small enough that a chunk stays in the core's cache between passes."""
_GPU_CHUNK_SIZE = 1 << 21
"""GPU chunk size in elements. Smaller chunks need more kernel launches, and larger chunks need more memory."""
_MIN_COMPILE_NUMEL = 1 << 22
"""Smaller tensors are copied eagerly, because `torch.compile`'s call overhead would outweigh the gain from fusion."""
_ROW_LENGTH = 1024
"""Weights are summed and then copied in rows of this length, so that the second read hits the L1 cache."""


def conversion_chunk_size(vector: Tensor) -> int:
    """Return the chunk size, in elements, for dtype conversion and quantization of a vector."""
    return min(len(vector), _CPU_CHUNK_SIZE if vector.device.type == "cpu" else _GPU_CHUNK_SIZE)


def lerp_or_copy(local_values: Tensor, received: Tensor, weight: float) -> None:
    """Interpolate towards the received values in place. A weight of 1 copies, which also overwrites NaN and inf."""
    if weight == 1.0:
        local_values.copy_(received)
    else:
        local_values.lerp_(received, weight)


def _copy_and_sum_squares(weights: Tensor, slot: Tensor) -> Tensor:
    """Copy weights, and return the sum of their squares."""
    slot.copy_(weights)
    return torch.dot(weights.flatten(), weights.flatten())


def _fused_copy_and_square(weights: Tensor, slot: Tensor) -> Tensor:
    """Copy 2-D weights and return each row's sum of squares. When compiled, this takes a single pass."""
    assert weights.shape[1] == _ROW_LENGTH  # makes the size static for the compiler
    square_sum = weights.square().sum(1, keepdim=True)
    # A fake dependency on the sum makes Inductor fuse both loops. It alters only rows with NaN, which are never sent.
    slot.copy_(torch.where(square_sum.isnan(), square_sum, weights))
    return square_sum


class MeasuringCopy:
    """Copies a vector and returns its sum of squares. It is compiled after `compile_after` elements."""

    def __init__(self, compile_after: int) -> None:
        self._copy_rows = CompiledKernel(
            _fused_copy_and_square, _copy_and_sum_squares, _MIN_COMPILE_NUMEL, compile_after
        )

    def __call__(self, vector: Tensor, target: Tensor) -> Tensor:
        if vector.numel() < _MIN_COMPILE_NUMEL:
            return _copy_and_sum_squares(vector, target)
        end = len(vector) - len(vector) % _ROW_LENGTH
        squares: Tensor = self._copy_rows(vector[:end].view(-1, _ROW_LENGTH), target[:end].view(-1, _ROW_LENGTH))
        return squares.sum() + _copy_and_sum_squares(vector[end:], target[end:])
