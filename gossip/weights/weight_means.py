"""Helpers for averaging weights across workers."""

from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import Tensor


def weighted_sum(weights: Sequence[Tensor], coefficients: Sequence[float], out: Tensor | None = None) -> Tensor:
    """Return the weighted sum of one or more tensors. The coefficients need not sum to 1.

    The result has the dtype and device of `out` if given, and otherwise uses `summation_dtype`.
    """
    terms = zip(weights, coefficients, strict=True)
    if out is None:
        out = torch.zeros_like(weights[0], dtype=summation_dtype(weights[0].dtype))
    else:  # writing the first term directly avoids zeroing `out`
        first_tensor, coefficient = next(terms)
        torch.mul(first_tensor.to(out), coefficient, out=out)
    for tensor, coefficient in terms:
        out.add_(tensor, alpha=coefficient)
    return out


def summation_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the accumulation dtype: at least float32, so that averaging equal 16-bit weights does not change them."""
    return torch.promote_types(dtype, torch.float32)


def average_in_group(tensor: Tensor, group: dist.ProcessGroup | None, size: int) -> Tensor:
    """Average a tensor in place over a process group with `size` ranks, and return it."""
    dist.all_reduce(tensor, group=group)
    return tensor.div_(size)


def all_reduce_bytes(nbytes: int, size: int) -> int:
    """Return the bytes that each of `size` processes sends in a ring all-reduce of `nbytes`."""
    return 2 * (size - 1) * nbytes // size
