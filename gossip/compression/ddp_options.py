"""The option `compress` of `fully_sync`, and the all-reduces that each of its DDP communication hooks issues."""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple

import torch
from pydantic import Field
from torch import Tensor

from gosgd.configs.schema_base import Config
from gosgd.utils.errors import UserError, describe

MIN_COMPRESSION_RATE = 2
"""PowerSGD sends a matrix as it is unless its factors are this many times smaller. This is PyTorch's default."""


class ReducedBucket(NamedTuple):
    """Parameters whose gradients a hook has all-reduced together, and the number of earlier backward passes."""

    parameters: Sequence[Tensor]
    step: int


class CastOptions(Config):
    """The gradients are all-reduced in 16 bits."""

    name: Literal["bfloat16", "float16"]

    def all_reduces(self, parameters: Sequence[Tensor], step: int) -> list[int]:
        """Return the bytes of each all-reduce for one bucket."""
        return [2 * sum(parameter.numel() for parameter in parameters)]


class PowerSGDOptions(Config):
    """PowerSGD (Vogels et al. 2019) approximates each gradient matrix by P Q^T, with error feedback and warm start."""

    name: Literal["powersgd"]
    rank: int = Field(default=4, ge=1)
    start_step: int = Field(default=2, ge=2)  # PyTorch's minimum; its default of 1,000 is longer than many jobs
    dtype: Literal["bfloat16"] | None = None

    def wire_dtype(self, gradients: Tensor) -> torch.dtype:
        return gradients.dtype if self.dtype is None else torch.bfloat16

    def all_reduces(self, parameters: Sequence[Tensor], step: int) -> list[int]:
        """Return the bytes of one bucket's consecutive all-reduces: the tensors that stay whole, all P and all Q."""
        shapes = Counter(tuple(parameter.shape) for parameter in parameters)
        return self.all_reduces_of_shapes(shapes, self.wire_dtype(parameters[0]), step)

    def all_reduces_of_shapes(self, shapes: Mapping[tuple[int, ...], int], dtype: torch.dtype, step: int) -> list[int]:
        """Return `all_reduces` for a number of tensors of each shape, which are sent in `dtype`."""
        whole = p = q = 0
        for shape, count in shapes.items():
            rows, columns = math.prod(shape[:1]), math.prod(shape[1:])
            if step >= self.start_step and (rows + columns) * self.rank * MIN_COMPRESSION_RATE < rows * columns:
                p += count * rows * self.rank
                q += count * columns * self.rank
            else:
                whole += count * rows * columns
        return [elements * dtype.itemsize for elements in (whole, p, q) if elements]


HookOptions = CastOptions | PowerSGDOptions


def parse_hook_options(given: Any) -> HookOptions:
    """Check a name, or a mapping with `name`. Raises `UserError`."""
    options = dict(given) if isinstance(given, Mapping) else {"name": given}
    if (name := options.get("name")) not in ("bfloat16", "float16", "powersgd"):
        raise UserError(
            f"exchange.compress: got {describe(given if name is None else name)}, expected bfloat16, float16 or"
            " powersgd, which DDP can all-reduce; for other compressors, use persyn, diloco or gosgd"
        )
    try:
        return (PowerSGDOptions if name == "powersgd" else CastOptions).of(**options)
    except UserError as error:
        raise UserError(f"exchange.compress.{error}") from None
