"""Layout of a message with `wire_dtype: int8`: 8-bit values, a scale for each group of them, and an exact rest."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

GROUP = 64
"""Weights that share a scale."""


class Int8Message(NamedTuple):
    """Views of the parts of a message, in the order of their bytes.

    Attributes:
        values: [groups, GROUP], int8. A weight is its value times the scale of its group.
        scales: [groups, 1].
        head: the elements of the block before the first group, unrounded.
        tail: the elements of the block after the last group, unrounded; they include all buffers.
    """

    values: Tensor
    scales: Tensor
    head: Tensor
    tail: Tensor


@dataclass(frozen=True)
class Int8Layout:
    """Which elements of one block of the weights are rounded, and where they lie in its message.

    Buffers are not rounded, because a small variance could become zero and a constant would change.

    Attributes:
        head: number of elements before the first group.
        groups: number of groups.
        tail: number of elements after the last group.
    """

    dtype: torch.dtype
    head: int
    groups: int
    tail: int

    @classmethod
    def of(cls, part: range, parameter_size: int, dtype: torch.dtype) -> Int8Layout:
        """Return the layout for these elements of a vector whose first `parameter_size` elements are parameters.

        Groups are counted from the start of the vector, not of the block. So no group mixes two tensors, whose values
        may differ much in size, if the lengths of the tensors are multiples of `GROUP`.
        """
        head = min(-part.start % GROUP, len(part))
        groups = max(0, min(part.stop, parameter_size) - part.start - head) // GROUP
        return cls(dtype, head, groups, len(part) - head - groups * GROUP)

    @property
    def scale_dtype(self) -> torch.dtype:
        """The dtype of the scales, in which rounding is computed."""
        return torch.promote_types(self.dtype, torch.float32)

    @property
    def nbytes(self) -> int:
        """Bytes of the message; never more than those of the block itself."""
        return sum(self._sizes())

    def _sizes(self) -> list[int]:
        scales = self.groups * self.scale_dtype.itemsize
        return [self.groups * GROUP, scales, self.head * self.dtype.itemsize, self.tail * self.dtype.itemsize]

    def split_block(self, block: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Return views of the head, the groups [groups, GROUP] and the tail of a block of the weights."""
        head, groups, tail = block.split_with_sizes([self.head, self.groups * GROUP, self.tail])
        return head, groups.view(self.groups, GROUP), tail

    def split_message(self, message: Tensor) -> Int8Message:
        """Return the parts of a message [nbytes] of dtype int8."""
        values, scales, head, tail = message.split_with_sizes(self._sizes())
        return Int8Message(
            values.view(self.groups, GROUP),
            scales.view(self.scale_dtype).view(self.groups, 1),
            head.view(self.dtype),
            tail.view(self.dtype),
        )
