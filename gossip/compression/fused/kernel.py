"""Launches Triton kernels so that each compiles only once for a dtype, and has the arithmetic that they share."""

import contextlib
import inspect
from collections.abc import Callable
from typing import Any, ClassVar

import torch
import triton
import triton.language as tl
from torch import Tensor

_ROUNDING_OFFSET = tl.constexpr(1.5 * 2**23)
"""A float32 of this size has no fraction bits, and its low bits are those of the integer that was added to it."""


class Kernel:
    """A decorator for the entry point of a kernel, whose first argument is a tensor on the device that runs it.

    By default, Triton compiles again whenever an integer or an address has another divisibility. These are not
    specialized here, so a kernel that profits from aligned addresses has to test for them.
    """

    options: ClassVar[dict[str, Any]] = {"num_warps": 4, "enable_fp_fusion": False}
    """Without implicit fused multiply-adds, the kernels round as the torch code does."""

    def __init__(self, function: Callable[..., None]) -> None:
        parameters = inspect.signature(function).parameters.values()
        runtime_names = [parameter.name for parameter in parameters if "constexpr" not in str(parameter.annotation)]
        self.function = triton.jit(function, do_not_specialize=runtime_names)

    def __call__(self, programs: int, first: Tensor, *others: Any) -> None:
        with torch.cuda.device(first.device) if first.is_cuda else contextlib.nullcontext():
            self.function[(programs,)](first, *others, **self.options)


@triton.jit
def nearest_integer(x: tl.tensor) -> tl.tensor:
    """Round a float32 below 2^22. GPUs add eight times as fast as they execute their rounding instruction."""
    return (x + _ROUNDING_OFFSET) - _ROUNDING_OFFSET


@triton.jit
def low_bits_of_nearest_integer(x: tl.tensor, mask: tl.constexpr) -> tl.tensor:
    return (x + _ROUNDING_OFFSET).to(tl.int32, bitcast=True) & mask


@triton.jit
def accumulate(total: tl.tensor, value: tl.tensor) -> None:
    """Add to a float64 in memory, whose precision hides the order in which the programs arrive."""
    tl.atomic_add(total, value.to(tl.float64), sem="relaxed")
