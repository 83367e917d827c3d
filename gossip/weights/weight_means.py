"""Means of the weights of several workers."""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import Tensor


def mean_by_shares(weights: Sequence[Tensor], shares: Sequence[float], out: Tensor | None = None) -> Tensor:
    """Return sum_m s_m w_m. If the shares add up to less than 1, other processes add the remaining terms.

    Args:
        weights: at least one tensor; all have the same shape.
        out: receives the result, and decides its type and device. By default the type is `summation_dtype`.
    """
    terms = zip(weights, shares, strict=True)
    if out is None:
        out = torch.zeros_like(weights[0], dtype=summation_dtype(weights[0].dtype))
    else:  # the first term overwrites it, which saves a pass over its memory
        first, share = next(terms)
        torch.mul(first.to(out), share, out=out)
    for tensor, share in terms:
        out.add_(tensor, alpha=share)
    return out


def summation_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the type in which weights are added. It has at least 32 bits, so the mean of equal weights equals them."""
    return torch.promote_types(dtype, torch.float32)


def average_in_group(tensor: Tensor, group: dist.ProcessGroup | None, size: int) -> Tensor:
    """Replace a tensor by its plain mean over the `size` processes of a group, and return it."""
    dist.all_reduce(tensor, group=group)
    return tensor.div_(size)


def all_reduce_bytes(nbytes: int, size: int) -> int:
    """Return the bytes that each of `size` processes sends in a ring all-reduce of `nbytes`."""
    return 2 * (size - 1) * nbytes // size
