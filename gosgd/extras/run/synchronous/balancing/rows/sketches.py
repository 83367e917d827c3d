"""Sketches: small random linear projections that depend on all elements of a tensor, and need little memory."""

import functools
import math

import numpy as np
import torch
from torch import Tensor

_DIRECTIONS = 4
SKETCH_SIZE = _DIRECTIONS**2
_CHUNK_ELEMENTS = 2**20


def sketch(tensor: Tensor) -> Tensor:
    return sketch_rows(tensor.detach().to_dense()[None])[0]


def sketch_rows(tensor: Tensor) -> Tensor:
    """Return one sketch per index of dimension 0, as a matrix. Infinities, as in attention masks, count as ±1."""
    tensor = torch.view_as_real(tensor.detach()) if tensor.is_complex() else tensor.detach()
    shape, dtype = tensor.shape[1:], torch.promote_types(tensor.dtype, torch.float32)
    # Reshape each sample to a nearly square matrix, which minimizes the size of the two random projections.
    height, width = min(((math.prod(shape[:dim]), math.prod(shape[dim:])) for dim in range(len(shape) + 1)), key=sum)
    left, right = (_directions(size, seed).to(tensor.device, dtype) for seed, size in enumerate((height, width)))
    # Preallocate the result, because small allocations between the chunks would fragment the allocator's memory.
    products = torch.empty(len(tensor), height, _DIRECTIONS, dtype=dtype, device=tensor.device)
    rows, lines = (max(1, _CHUNK_ELEMENTS // max(1, size)) for size in (height * width, width))
    with torch.autocast(tensor.device.type, enabled=False):
        for row in range(0, len(tensor), rows):
            matrices = tensor[row : row + rows].reshape(min(rows, len(tensor) - row), height, width)
            for line in range(0, height, lines):
                chunk = matrices[:, line : line + lines].to(dtype).nan_to_num(math.nan, 1.0, -1.0)
                products[row : row + rows, line : line + lines] = chunk @ right
        return (left.T @ products).flatten(1)


@functools.lru_cache(maxsize=32)
def _directions(size: int, seed: int) -> Tensor:
    return torch.from_numpy(np.random.default_rng(seed).standard_normal((size, _DIRECTIONS), np.float32))
