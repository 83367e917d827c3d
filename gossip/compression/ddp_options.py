"""The option `compress` of `fully_sync`, and the all-reduces that each of its DDP communication hooks issues."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Literal

import torch
from pydantic import Field
from torch import Tensor

from gosgd.configs.schema_base import Config
from gosgd.utils.errors import UserError, describe

MIN_COMPRESSION_RATE = 2
"""PowerSGD sends a matrix as it is unless its factors are this many times smaller. This is PyTorch's default."""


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
        whole = p = q = 0
        for parameter in parameters:
            itemsize = self.wire_dtype(parameter).itemsize
            rows, columns = torch.Size(parameter.shape[:1]).numel(), torch.Size(parameter.shape[1:]).numel()
            if step >= self.start_step and (rows + columns) * self.rank * MIN_COMPRESSION_RATE < rows * columns:
                p += rows * self.rank * itemsize
                q += columns * self.rank * itemsize
            else:
                whole += rows * columns * itemsize
        return [nbytes for nbytes in (whole, p, q) if nbytes]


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
