"""Message layout for `wire_dtype: int8`: quantized values, per-group scales and an unquantized remainder."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

QUANT_GROUP_SIZE = 64
"""Number of weights that share one quantization scale."""


def bytes_per_parameter(dtype: torch.dtype) -> float:
    """Return the size of a quantized weight, including its part of the group's scale."""
    return Int8Layout(dtype, head=0, groups=1, tail=0).nbytes / QUANT_GROUP_SIZE


class Int8Message(NamedTuple):
    """Views of the sections of an int8 message, in memory order.

    Attributes:
        values: quantized weights, shape [groups, group size]. Multiply by `scales` to dequantize.
        scales: one scale per group, shape [groups, 1].
        head: unquantized elements before the first group.
        tail: unquantized elements after the last group, including all buffers.
    """

    values: Tensor
    scales: Tensor
    head: Tensor
    tail: Tensor


@dataclass(frozen=True)
class Int8Layout:
    """Describes which elements of a slice of the flat weights are sent as int8, and their position in the message.

    Module buffers are not quantized, because a small running variance could become zero and constants would change.
    """

    dtype: torch.dtype
    head: int  # number of unquantized elements before the first quantization group
    groups: int  # number of quantization groups
    tail: int  # number of unquantized elements after the last quantization group

    @classmethod
    def of(cls, part: range, parameter_size: int, dtype: torch.dtype) -> Int8Layout:
        """Return the layout for the range `part` of a vector whose first `parameter_size` elements are parameters.

        Quantization groups (elements that share a scale) are aligned to the start of the whole vector. If tensor sizes
        are multiples of `QUANT_GROUP_SIZE`, no group then spans two tensors, whose magnitudes may be very different.
        """
        head_numel = min(-part.start % QUANT_GROUP_SIZE, len(part))
        num_groups = max(0, min(part.stop, parameter_size) - part.start - head_numel) // QUANT_GROUP_SIZE
        return cls(dtype, head_numel, num_groups, len(part) - head_numel - num_groups * QUANT_GROUP_SIZE)

    @property
    def scale_dtype(self) -> torch.dtype:
        """The dtype of the scales and of the quantization arithmetic."""
        return torch.promote_types(self.dtype, torch.float32)

    @property
    def nbytes(self) -> int:
        """Message size in bytes, which never exceeds the size of the unquantized block."""
        return sum(self._section_bytes())

    def _section_bytes(self) -> list[int]:
        scale_bytes = self.groups * self.scale_dtype.itemsize
        return [
            self.groups * QUANT_GROUP_SIZE,
            scale_bytes,
            self.head * self.dtype.itemsize,
            self.tail * self.dtype.itemsize,
        ]

    def split_block(self, block: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Split a weight block into views: unquantized head, quantization groups (one per row), unquantized tail."""
        head, groups, tail = block.split_with_sizes([self.head, self.groups * QUANT_GROUP_SIZE, self.tail])
        return head, groups.view(self.groups, QUANT_GROUP_SIZE), tail

    def split_message(self, message: Tensor) -> Int8Message:
        """Split a raw int8 message buffer into typed views."""
        values, scales, head, tail = message.split_with_sizes(self._section_bytes())
        return Int8Message(
            values.view(self.groups, QUANT_GROUP_SIZE),
            scales.view(self.scale_dtype).view(self.groups, 1),
            head.view(self.dtype),
            tail.view(self.dtype),
        )
