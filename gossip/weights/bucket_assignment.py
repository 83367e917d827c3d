"""Groups parameters into gradient buckets, using DDP's default bucket sizes."""

from collections.abc import Sequence

import torch
from torch import Tensor

_FIRST_BUCKET_BYTES, _BUCKET_BYTES = 1 << 20, 25 << 20
"""DDP's default sizes for the first gradient bucket and for all later buckets."""


def assign_buckets(parameters: Sequence[Tensor]) -> list[list[Tensor]]:
    """Group parameters into single-dtype buckets, ordered by when each bucket fills up."""
    full_buckets: list[list[Tensor]] = []
    open_buckets: dict[torch.dtype, tuple[list[Tensor], int]] = {}
    for parameter in parameters:
        bucket, bucket_bytes = open_buckets.pop(parameter.dtype, ([], 0))
        bucket.append(parameter)
        bucket_bytes += parameter.nbytes
        if bucket_bytes >= (_BUCKET_BYTES if full_buckets else _FIRST_BUCKET_BYTES):
            full_buckets.append(bucket)
        else:
            open_buckets[parameter.dtype] = bucket, bucket_bytes
    return [*full_buckets, *(bucket for bucket, _ in open_buckets.values())]


def ideal_bucket_sizes(nbytes: int) -> list[int]:
    """Split `nbytes` of gradients into DDP's bucket sizes, ignoring the boundaries between parameters."""
    return [
        min(nbytes, _FIRST_BUCKET_BYTES),
        *(min(_BUCKET_BYTES, nbytes - start) for start in range(_FIRST_BUCKET_BYTES, nbytes, _BUCKET_BYTES)),
    ]


def ideal_bucket_runs(nbytes: int, max_runs: int) -> list[tuple[int, int]]:
    """Return `ideal_bucket_sizes` as (bytes, count) pairs. Buckets beyond about `max_runs` join the second one."""
    joined = max(0, nbytes // _BUCKET_BYTES - max_runs)
    sizes = ideal_bucket_sizes(nbytes - joined * _BUCKET_BYTES)
    return [(size, 1 + joined if index == 1 else 1) for index, size in enumerate(sizes)]
