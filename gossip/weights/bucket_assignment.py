"""Groups parameters into gradient buckets of DDP's sizes."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

_FIRST_BYTES, _BYTES = 1 << 20, 25 << 20
"""Sizes of the first bucket and of the others, as in DDP."""


def assign_buckets(parameters: Sequence[Tensor]) -> list[list[Tensor]]:
    """Return buckets of one dtype each, in the order in which they will be complete."""
    complete: list[list[Tensor]] = []
    filling: dict[torch.dtype, tuple[list[Tensor], int]] = {}
    for parameter in parameters:
        bucket, size = filling.pop(parameter.dtype, ([], 0))
        bucket.append(parameter)
        size += parameter.nbytes
        if size >= (_BYTES if complete else _FIRST_BYTES):
            complete.append(bucket)
        else:
            filling[parameter.dtype] = bucket, size
    return [*complete, *(bucket for bucket, _ in filling.values())]


def ideal_bucket_sizes(nbytes: int) -> list[int]:
    """Return the bytes of each bucket of a model whose parameters are much smaller than a bucket."""
    return [min(nbytes, _FIRST_BYTES), *(min(_BYTES, nbytes - start) for start in range(_FIRST_BYTES, nbytes, _BYTES))]
