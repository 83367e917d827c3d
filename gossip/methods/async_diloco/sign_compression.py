"""Compression of a vector to one bit per value, with one scale for every group of values.

The signs of a group say little if a few of its values are much larger than the others. A random rotation spreads these
over the whole group (DRIVE, Vargaftik et al. 2021). Each group takes the signs of its values or those of the rotated
values, whichever leave the smaller error. On average they carry at least half of its squared norm, whatever its values.

The rotation flips random signs and multiplies by a Hadamard matrix. Expanding a group only adds small whole numbers
before it applies the scale, so all devices get the same result, also with TF32.

Values have the shape [groups, 8, width], scales [groups, 1, 1] and signs [groups, 1, width]: byte i has the sign of
value i of each of the 8 rows. The scale of a rotated group is negative. No operation makes the host wait for a GPU.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterator
from typing import NamedTuple

import torch
from torch import Tensor

GROUP = 512
_GROUPS = GROUP, 64, 8
"""The end of a vector has shorter groups."""
SCALE = torch.bfloat16
ROTATIONS = 4096
"""Number of different rotations."""
_CPU_PIECE = 1 << 19
"""With smaller pieces the calls of torch take more time, and larger ones do not stay in the cache of the processor."""
_GPU_PIECE = 1 << 23
"""On a GPU, smaller pieces need more kernels, and larger ones more memory."""
_SIGN_BIT = -(1 << 31)
_BITS_OF_ONE = 0x3F800000


class Piece(NamedTuple):
    """Groups of one length that are processed together. `start` values and `first_group` groups precede them."""

    start: int
    first_group: int
    groups: int
    width: int

    def values(self, vector: Tensor) -> Tensor:
        """Return this piece of a vector."""
        return vector.narrow(0, self.start, self.groups * 8 * self.width).view(self.groups, 8, self.width)

    def scales(self, scales: Tensor) -> Tensor:
        """Return this piece's part of the scales of a vector."""
        return scales.narrow(0, self.first_group, self.groups).view(self.groups, 1, 1)

    def signs(self, signs: Tensor) -> Tensor:
        """Return this piece's part of the signs of a vector."""
        return signs.narrow(0, self.start // 8, self.groups * self.width).view(self.groups, 1, self.width)


def pieces_of(length: int, device: torch.device) -> Iterator[Piece]:
    """Divide a vector whose length is a multiple of 8."""
    most_values = _CPU_PIECE if device.type == "cpu" else _GPU_PIECE
    start = first_group = 0
    for group in _GROUPS:
        while groups := min(length - start, most_values) // group:
            yield Piece(start, first_group, groups, group // 8)
            start += groups * group
            first_group += groups


def groups_in(length: int) -> int:
    """Return the number of scales of a vector."""
    count = 0
    for group in _GROUPS:
        groups, length = divmod(length, group)
        count += groups
    return count


def compressed_bytes(length: int) -> int:
    """Return the size of the scales and signs of a vector whose length is a multiple of 8."""
    return groups_in(length) * SCALE.itemsize + length // 8


def carried_share(planes: int) -> float:
    """Return the factor between what a packet stands for, on average, and values that are normally distributed.

    Each plane compresses what those before it have left out.
    """
    return 1 - (1 - 2 / math.pi) ** planes


def _hadamard(size: int) -> Tensor:
    rows = [[(-1) ** (row & column).bit_count() for column in range(size)] for row in range(size)]
    return torch.tensor(rows, dtype=torch.float32, device="cpu")


class SignCompression:
    """Compresses and expands pieces in float32 on one device. `rotation` is any whole number, which selects one.

    Attributes:
        selects_groups: whether `expand` transforms only the rotated groups. On a GPU the host would wait to find them.
    """

    def __init__(self, device: torch.device) -> None:
        self.selects_groups = device.type == "cpu"
        self._shifts = torch.arange(31, 23, -1, dtype=torch.int32, device=device).view(8, 1)
        self._place_values = 1 << (31 - self._shifts)
        self._hadamard = {size: _hadamard(size).to(device) for size in (1, 8, 16, 32)}
        # All hosts need the same flips, and the random numbers of torch may change with its version.
        random_bytes = hashlib.shake_128(b"gosgd").digest(ROTATIONS + GROUP)
        self._flips = torch.tensor([1 - byte % 2 * 2 for byte in random_bytes], dtype=torch.float32, device=device)

    def compress(self, values: Tensor, rotation: int, scales: Tensor, signs: Tensor) -> None:
        """Write the signs of each group and their best scale, and subtract what they stand for from the values."""
        rotated = self._transform(values * self._flips_for(values, rotation))
        plain_scales = values.abs().mean((1, 2), keepdim=True)
        rotated_scales = rotated.abs().mean((1, 2), keepdim=True).mul_(values[0].numel() ** -0.5)
        rotates = rotated_scales > plain_scales
        scales.copy_(torch.where(rotates, -rotated_scales, plain_scales))
        chosen = rotated.mul_(rotates).addcmul_(values, ~rotates)  # on a CPU several times as fast as `where`
        all_bits_if_negative = chosen.view(torch.int32).bitwise_right_shift_(31)
        signs.copy_(all_bits_if_negative.bitwise_and_(self._place_values).sum(1, keepdim=True, dtype=torch.int32))
        values.sub_(self.expand(rotation, scales.float(), signs))

    def expand(self, rotation: int, scales: Tensor, signs: Tensor) -> Tensor:
        """Return the values that signs and scales in float32 stand for."""
        units = (signs.int() << self._shifts).bitwise_and_(_SIGN_BIT).bitwise_or_(_BITS_OF_ONE).view(torch.float32)
        flips, is_rotated = self._flips_for(units, rotation), scales < 0
        if self.selects_groups:
            (groups,) = is_rotated.flatten().nonzero(as_tuple=True)
            units.index_copy_(0, groups, self._transform(units.index_select(0, groups)).mul_(flips))
        else:
            torch.where(is_rotated, self._transform(units).mul_(flips), units, out=units)
        return units.mul_(torch.where(is_rotated, scales * -(flips.numel() ** -0.5), scales))

    def _flips_for(self, values: Tensor, rotation: int) -> Tensor:
        return self._flips.narrow(0, rotation % ROTATIONS, values[0].numel()).view(8, -1)

    def _transform(self, values: Tensor) -> Tensor:
        """Multiply each group by the Hadamard matrix of its length, the Kronecker product of two small ones."""
        groups, length = len(values), 8 * values.shape[2]
        rows = 16 if length == GROUP else 8  # two matrices of similar size need the fewest operations
        grid = values.view(groups, rows, length // rows)
        # Autocast leaves operations with `out` alone.
        of_rows = torch.matmul(grid, self._hadamard[length // rows], out=torch.empty_like(grid))
        of_both = torch.bmm(self._hadamard[rows].expand(groups, rows, rows), of_rows, out=torch.empty_like(grid))
        return of_both.view_as(values)
