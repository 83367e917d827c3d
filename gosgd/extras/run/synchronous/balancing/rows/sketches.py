"""A few numbers that are linear in a tensor and change with any part of it. To compute them needs little memory."""

from __future__ import annotations

import functools
import math

import numpy as np
import torch
from torch import Tensor

_DIRECTIONS = 4
SKETCH_SIZE = _DIRECTIONS**2
_CHUNK_ELEMENTS = 2**20


def sketch(tensor: Tensor) -> Tensor:
    """Return the sketch of a whole tensor."""
    return sketch_rows(tensor.detach().to_dense()[None])[0]


def sketch_rows(tensor: Tensor) -> Tensor:
    """Return a matrix with the sketch of each index of the first dimension. The infinities of masks count as ±1."""
    tensor = torch.view_as_real(tensor.detach()) if tensor.is_complex() else tensor.detach()
    shape, dtype = tensor.shape[1:], torch.promote_types(tensor.dtype, torch.float32)
    # As a matrix that is nearly square, a row needs the fewest random numbers.
    height, width = min(((math.prod(shape[:dim]), math.prod(shape[dim:])) for dim in range(len(shape) + 1)), key=sum)
    left, right = (_directions(size, seed).to(tensor.device, dtype) for seed, size in enumerate((height, width)))
    # Small tensors that are allocated between the chunks would keep the allocator from reusing their memory.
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
