"""Copies and interpolates flat vectors with as few passes over memory as possible."""

import torch
from torch import Tensor

_CPU_CHUNK_SIZE = 1 << 16
"""CPU chunk size in elements, small enough that a chunk stays in the core's cache between passes."""
_GPU_CHUNK_SIZE = 1 << 21
"""GPU chunk size in elements. Smaller chunks need more kernel launches, and larger chunks need more memory."""
_CACHED_NUMEL = 1 << 22
"""A vector up to this size is still in a CPU's cache for a second pass, so chunks would only add calls."""


def conversion_chunk_size(vector: Tensor) -> int:
    """Return the chunk size, in elements, for dtype conversion and quantization of a vector."""
    return min(len(vector), _CPU_CHUNK_SIZE if vector.device.type == "cpu" else _GPU_CHUNK_SIZE)


def lerp_or_copy(local_values: Tensor, received: Tensor, weight: float) -> None:
    """Interpolate towards the received values in place. A weight of 1 copies, which also overwrites NaN and inf."""
    if weight == 1.0:
        local_values.copy_(received)
    else:
        local_values.lerp_(received, weight)


def sum_of_squares(vector: Tensor) -> Tensor:
    """Return a vector's sum of squares. That of a 16-bit vector is a float32, which does not overflow."""
    if vector.dtype.itemsize >= torch.float32.itemsize:
        return torch.dot(vector, vector)
    # A CPU would convert the whole vector at once.
    chunks = torch.split(vector, _CPU_CHUNK_SIZE) if vector.is_cpu else [vector]
    norms = torch.stack([torch.linalg.vector_norm(chunk, dtype=torch.float32) for chunk in chunks])
    return torch.dot(norms, norms)


def copy_and_measure(vector: Tensor, target: Tensor) -> Tensor:
    """Copy a vector and return its sum of squares. A CPU reads each chunk from memory only once."""
    if not vector.is_cpu or len(vector) <= _CACHED_NUMEL:
        target.copy_(vector)
        return sum_of_squares(vector)
    squares = []
    for chunk, copy in zip(torch.split(vector, _CPU_CHUNK_SIZE), torch.split(target, _CPU_CHUNK_SIZE), strict=True):
        copy.copy_(chunk)
        squares.append(sum_of_squares(chunk))
    return torch.stack(squares).sum()
