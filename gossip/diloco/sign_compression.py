"""Compression of a vector to its signs, with one scale for every group of values.

A *stripe* is 8 groups. Byte i of a stripe has the sign of value i of each group. So packing and unpacking are
operations on whole groups, which are fast on every device, and none of them makes the host wait for a GPU.
"""

from __future__ import annotations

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


class Piece(NamedTuple):
    """Whole stripes that are processed together, and their place among the values, scales and bytes of a vector."""

    values: slice
    scales: slice
    signs: slice
    stripes: int
    group: int

    def of(self, vector: Tensor) -> Tensor:
        """Return this piece of a vector, with the shape [stripes, 8, group]."""
        return vector[self.values].view(self.stripes, 8, self.group)


def groups_in(length: int) -> int:
    """Return the number of scales of a vector."""
    return 8 * -(-length // STRIPE)


def compressed_bytes(length: int) -> int:
    """Return the size of the scales and signs of a vector whose length is a multiple of 8."""
    return groups_in(length) * SCALE.itemsize + length // 8


class SignCompression:
    """Compresses and expands pieces of vectors on one device. The result does not depend on the size of the pieces."""

    def __init__(self, device: torch.device, longest: int) -> None:
        self._piece = _CPU_PIECE if device.type == "cpu" else _GPU_PIECE
        self._scratch = torch.empty(min(self._piece, longest), dtype=torch.float32, device=device)
        bits = torch.arange(8, dtype=torch.int32, device=device)
        self._place_values = (1 << bits).view(8, 1)
        self._shifts = (31 - bits).view(8, 1)

    def pieces(self, length: int) -> list[Piece]:
        """Divide a vector whose length is a multiple of 8. Its last stripe may have shorter groups."""
        whole = length - length % STRIPE
        bounds = [(start, min(start + self._piece, whole)) for start in range(0, whole, self._piece)]
        if whole < length:
            bounds.append((whole, length))
        pieces = []
        for start, stop in bounds:
            stripes = -(-(stop - start) // STRIPE)
            scales = slice(groups_in(start), groups_in(stop))
            signs = slice(start // 8, stop // 8)
            pieces.append(Piece(slice(start, stop), scales, signs, stripes, (stop - start) // (8 * stripes)))
        return pieces

    def compress(self, values: Tensor, scales: Tensor, signs: Tensor) -> None:
        """Write the mean magnitude of each group and the signs, and subtract what they stand for from the values.

        Args:
            values: a piece [stripes, 8, group] in float32.
            scales: [stripes * 8].
            signs: [stripes * group] bytes.
        """
        scratch = self._scratch[: values.numel()].view(values.shape)
        scales.copy_(torch.abs(values, out=scratch).mean(2).flatten())
        integers = scratch.view(torch.int32)
        torch.bitwise_right_shift(values.view(torch.int32), 31, out=integers)  # all bits are set if it is negative
        signs.copy_(integers.bitwise_and_(self._place_values).sum(1, dtype=torch.int32).flatten())
        torch.bitwise_and(values.view(torch.int32), _SIGN_BIT, out=integers)
        values.sub_(self._with_magnitudes(integers, scales))

    def expand(self, piece: Piece, scales: Tensor, signs: Tensor) -> Tensor:
        """Return the values [stripes, 8, group] that scales and signs stand for. The next call overwrites them."""
        integers = self._scratch[: 8 * len(signs)].view(torch.int32).view(piece.stripes, 8, piece.group)
        torch.bitwise_left_shift(signs.view(piece.stripes, 1, piece.group).int(), self._shifts, out=integers)
        return self._with_magnitudes(integers.bitwise_and_(_SIGN_BIT), scales)

    @staticmethod
    def _with_magnitudes(sign_bits: Tensor, scales: Tensor) -> Tensor:
        """Turn sign bits into numbers in place. This is several times as fast as `copysign` or `where` on a CPU."""
        return sign_bits.bitwise_or_(scales.float().view(torch.int32).view(-1, 8, 1)).view(torch.float32)
