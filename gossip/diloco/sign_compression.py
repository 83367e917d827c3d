"""Compression of a vector to its signs, with one scale for every group of values.

A *stripe* is 8 groups. Byte i of a stripe has the sign of value i of each group. So packing and unpacking are
operations on whole groups, which are fast on every device, and none of them makes the host wait for a GPU.

Values have the shape [stripes, 8, group], their scales [stripes, 8, 1], and their signs [stripes, 1, group].
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import torch
from torch import Tensor

GROUP = 512
STRIPE = 8 * GROUP
SCALE = torch.bfloat16
"""Error feedback also corrects the rounding of the scales."""
_CPU_PIECE = 1 << 18
"""With pieces of this many values, all passes but the first read from the cache of the processor."""
_GPU_PIECE = 1 << 22
"""On a GPU, smaller pieces need more kernels, and larger ones more memory."""
_SIGN_BIT = -(1 << 31)


class Span(NamedTuple):
    """Stripes with groups of one length, from the value `start` of a vector on."""

    start: int
    stripes: int
    group: int

    def values(self, vector: Tensor) -> Tensor:
        """Return this span of a vector."""
        return vector.narrow(0, self.start, self.stripes * 8 * self.group).view(self.stripes, 8, self.group)

    def scales(self, scales: Tensor) -> Tensor:
        """Return this span's part of the scales of a vector."""
        return scales.narrow(0, self.start // GROUP, self.stripes * 8).view(self.stripes, 8, 1)

    def signs(self, signs: Tensor) -> Tensor:
        """Return this span's part of the signs of a vector."""
        return signs.narrow(0, self.start // 8, self.stripes * self.group).view(self.stripes, 1, self.group)


def spans_of(length: int) -> list[Span]:
    """Divide a vector whose length is a multiple of 8 into whole stripes, and a last one with shorter groups."""
    stripes, rest = divmod(length, STRIPE)
    spans = Span(0, stripes, GROUP), Span(length - rest, 1, rest // 8)
    return [span for span in spans if span.stripes and span.group]


def groups_in(length: int) -> int:
    """Return the number of scales of a vector."""
    return 8 * -(-length // STRIPE)


def compressed_bytes(length: int) -> int:
    """Return the size of the scales and signs of a vector whose length is a multiple of 8."""
    return groups_in(length) * SCALE.itemsize + length // 8


def fused_add(weights: Tensor, base: Tensor, scales: Tensor, signs: Tensor) -> None:
    """Add the values that scales and signs stand for to two tensors. If it is compiled, this takes one pass."""
    # With constant lengths the inner loops are unrolled.
    torch._check(weights.shape[1] == 8)  # type: ignore[no-untyped-call]
    torch._check(weights.shape[2] == GROUP)  # type: ignore[no-untyped-call]
    values = torch.where(signs.int() << _shifts(weights.device) < 0, -scales, scales)
    weights.add_(values)
    base.add_(values)


def _shifts(device: torch.device) -> Tensor:
    """Return for each group of a stripe the shift that makes its bit the sign bit of an int32."""
    return torch.arange(31, 23, -1, dtype=torch.int32, device=device).view(8, 1)


class SignCompression:
    """Compresses and expands pieces of vectors on one device, in memory that is allocated once.

    Attributes:
        piece_size: the most values in a piece.
    """

    def __init__(self, device: torch.device, longest: int) -> None:
        self._stripes = (_CPU_PIECE if device.type == "cpu" else _GPU_PIECE) // STRIPE
        self.piece_size = min(self._stripes * STRIPE, longest)
        self._scratch = torch.empty(self.piece_size, dtype=torch.int32, device=device)
        self._shifts = _shifts(device)
        self._place_values = 1 << (31 - self._shifts)

    def pieces(self, *tensors: Tensor) -> Iterator[tuple[Tensor, ...]]:
        """Yield the same stripes of each tensor, a piece at a time."""
        if len(tensors[0]) <= self._stripes:
            return iter([tensors])
        return zip(*(torch.split(tensor, self._stripes) for tensor in tensors), strict=True)

    def compress(self, values: Tensor, scales: Tensor, signs: Tensor) -> None:
        """Write the mean magnitude of each group and the signs, and subtract what they stand for from the values."""
        integers = self._scratch[: values.numel()].view(values.shape)
        scales.copy_(torch.abs(values, out=integers.view(torch.float32)).mean(2, keepdim=True))
        torch.bitwise_right_shift(values.view(torch.int32), 31, out=integers)  # all bits are set if it is negative
        signs.copy_(integers.bitwise_and_(self._place_values).sum(1, keepdim=True, dtype=torch.int32))
        torch.bitwise_and(values.view(torch.int32), _SIGN_BIT, out=integers)
        values.sub_(_with_magnitudes(integers, scales.float()))

    def expand(self, scales: Tensor, signs: Tensor) -> Tensor:
        """Return the values that signs and scales in float32 stand for. The next call overwrites them."""
        integers = self._scratch[: 8 * signs.numel()].view(len(signs), 8, -1)
        torch.bitwise_left_shift(signs.int(), self._shifts, out=integers)
        return _with_magnitudes(integers.bitwise_and_(_SIGN_BIT), scales)


def _with_magnitudes(sign_bits: Tensor, scales: Tensor) -> Tensor:
    """Turn sign bits into numbers in place. On a CPU this is several times as fast as `copysign` or `where`."""
    return sign_bits.bitwise_or_(scales.view(torch.int32)).view(torch.float32)
