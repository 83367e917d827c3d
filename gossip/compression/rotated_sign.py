"""Compression of a vector to one bit per value, with one scale for every group of values.

Sign quantization is inaccurate for groups with outliers. A random rotation spreads outliers over the whole group
(DRIVE, Vargaftik et al. 2021). Each group is quantized with or without rotation, whichever gives the smaller error. In
expectation, this preserves at least half of the squared norm of any input.

The rotation is a random sign flip followed by a Hadamard transform. Decompression only adds small integers before
applying the scale, so the result is bitwise identical on all devices, even with TF32.

Values have the shape [groups, 8, width], scales [groups, 1, 1] and signs [groups, 1, width], where byte i packs the 8
signs of column i. A negative scale marks a rotated group. No operation synchronizes the host with the GPU.
"""

import hashlib
import math
from collections.abc import Iterator
from typing import NamedTuple

import torch
from torch import Tensor

GROUP_SIZE = 512
_GROUP_SIZES = GROUP_SIZE, 64, 8
"""Number of values that share a quantization scale. The smaller sizes cover the remainder at the end of a vector."""
SCALE_DTYPE = torch.bfloat16
NUM_ROTATIONS = 4096
"""Number of distinct random rotations that can be applied before quantization."""
_CPU_CHUNK_NUMEL = 1 << 19
"""Elements quantized at a time on a CPU. Fewer add dispatch overhead, and more do not fit in the cache."""
_GPU_CHUNK_NUMEL = 1 << 23
"""Elements quantized at a time on a GPU. Fewer need more kernel launches, and more need more memory."""
_SIGN_BIT = -(1 << 31)
_FLOAT32_ONE_BITS = 0x3F800000


class QuantizationChunk(NamedTuple):
    """A slice of a vector that is quantized in one call: `groups` runs of 8 * `width` values, each with one scale."""

    start: int
    first_group: int
    groups: int
    width: int

    def values(self, vector: Tensor) -> Tensor:
        return vector.narrow(0, self.start, self.groups * 8 * self.width).view(self.groups, 8, self.width)

    def scales(self, scales: Tensor) -> Tensor:
        return scales.narrow(0, self.first_group, self.groups).view(self.groups, 1, 1)

    def signs(self, signs: Tensor) -> Tensor:
        return signs.narrow(0, self.start // 8, self.groups * self.width).view(self.groups, 1, self.width)


def split_into_chunks(length: int, device: torch.device) -> Iterator[QuantizationChunk]:
    """Split a vector, whose length must be a multiple of 8, into chunks for compression."""
    max_numel = _CPU_CHUNK_NUMEL if device.type == "cpu" else _GPU_CHUNK_NUMEL
    start = first_group = 0
    for group_size in _GROUP_SIZES:
        while num_groups := min(length - start, max_numel) // group_size:
            yield QuantizationChunk(start, first_group, num_groups, group_size // 8)
            start += num_groups * group_size
            first_group += num_groups


def count_groups(length: int) -> int:
    """Return the number of quantization groups, and therefore of scales, for a vector of this length."""
    count = 0
    for group_size in _GROUP_SIZES:
        num_groups, length = divmod(length, group_size)
        count += num_groups
    return count


def compressed_bytes(length: int) -> int:
    """Return the size of the scales and signs of a vector whose length is a multiple of 8."""
    return count_groups(length) * SCALE_DTYPE.itemsize + length // 8


def retained_fraction(bits: int) -> float:
    """Return the fraction of a Gaussian vector's squared norm that remains after quantization to `bits` sign bits."""
    return 1 - (1 - 2 / math.pi) ** bits


def hadamard(size: int) -> Tensor:
    rows = [[(-1) ** (row & column).bit_count() for column in range(size)] for row in range(size)]
    return torch.tensor(rows, dtype=torch.float32, device="cpu")


class SignCompression:
    """1-bit quantizer for float32 tensors. Each group of values is first randomly rotated if that lowers its error.

    Attributes:
        skips_unrotated_groups: whether dequantization computes the inverse rotation only for the groups that need it.
            False on GPUs, where selecting them with `nonzero` would synchronize.
    """

    def __init__(self, device: torch.device) -> None:
        self.skips_unrotated_groups = device.type == "cpu"
        self._bit_shifts = torch.arange(31, 23, -1, dtype=torch.int32, device=device).view(8, 1)
        self._bit_masks = 1 << (31 - self._bit_shifts)
        self._hadamard = {size: hadamard(size).to(device) for size in (1, 8, 16, 32)}
        # Use a hash, because all hosts need the same sign flips and PyTorch's RNG may differ between versions.
        random_bytes = hashlib.shake_128(b"gosgd").digest(NUM_ROTATIONS + GROUP_SIZE)
        self._sign_flips = torch.tensor([1 - byte % 2 * 2 for byte in random_bytes], dtype=torch.float32, device=device)

    def compress(self, values: Tensor, rotation: int, scales: Tensor, signs: Tensor) -> None:
        """Quantize `values` into the outputs `signs` and `scales`, and overwrite it with the quantization error."""
        rotated = self._hadamard_transform(values * self._sign_flips_for(values, rotation))
        plain_scales = values.abs().mean((1, 2), keepdim=True)
        rotated_scales = rotated.abs().mean((1, 2), keepdim=True).mul_(values[0].numel() ** -0.5)
        use_rotation = rotated_scales > plain_scales
        scales.copy_(torch.where(use_rotation, -rotated_scales, plain_scales))
        to_quantize = rotated.mul_(use_rotation).addcmul_(values, ~use_rotation)  # `torch.where`, but faster on a CPU
        all_bits_if_negative = to_quantize.view(torch.int32).bitwise_right_shift_(31)
        signs.copy_(all_bits_if_negative.bitwise_and_(self._bit_masks).sum(1, keepdim=True, dtype=torch.int32))
        values.sub_(self.expand(rotation, scales.float(), signs))

    def expand(self, rotation: int, scales: Tensor, signs: Tensor) -> Tensor:
        """Dequantize packed signs with their float32 scales."""
        unit_signs = (
            (signs.int() << self._bit_shifts).bitwise_and_(_SIGN_BIT).bitwise_or_(_FLOAT32_ONE_BITS).view(torch.float32)
        )
        flips, is_rotated = self._sign_flips_for(unit_signs, rotation), scales < 0
        if self.skips_unrotated_groups:
            (rotated_groups,) = is_rotated.flatten().nonzero(as_tuple=True)
            unit_signs.index_copy_(
                0, rotated_groups, self._hadamard_transform(unit_signs.index_select(0, rotated_groups)).mul_(flips)
            )
        else:
            torch.where(is_rotated, self._hadamard_transform(unit_signs).mul_(flips), unit_signs, out=unit_signs)
        return unit_signs.mul_(torch.where(is_rotated, scales * -(flips.numel() ** -0.5), scales))

    def _sign_flips_for(self, values: Tensor, rotation: int) -> Tensor:
        return self._sign_flips.narrow(0, rotation % NUM_ROTATIONS, values[0].numel()).view(8, -1)

    def _hadamard_transform(self, values: Tensor) -> Tensor:
        """Apply a Hadamard transform to each `values[i]`, as two small matmuls (a Kronecker factorization)."""
        num_groups, numel = len(values), 8 * values.shape[2]
        rows = 16 if numel == GROUP_SIZE else 8  # a near-square Kronecker factorization needs the fewest FLOPs
        grid = values.view(num_groups, rows, numel // rows)
        # `out=` keeps autocast from lowering the precision.
        row_transformed = torch.matmul(grid, self._hadamard[numel // rows], out=torch.empty_like(grid))
        transformed = torch.bmm(
            self._hadamard[rows].expand(num_groups, rows, rows), row_transformed, out=torch.empty_like(grid)
        )
        return transformed.view_as(values)
