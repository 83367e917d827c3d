"""Checksums that show whether a value has changed, and whether two ranks have the same value."""

import ctypes
import zlib
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from gosgd.extras.run.state.flat_values import FlatValue
from gosgd.gossip.weights.tensor_pieces import as_integers, iter_chunks

_FLOATS = (torch.float64, torch.float32, torch.bfloat16, torch.float16)
_MULTIPLIERS = 0x2545F4914F6CDD1D, 0x5851F42D4C957F2D
_FOLD_LENGTHS = 1019, 1021
"""Two primes, so that positions less than a million apart never share a factor in both folds."""


class Digest(NamedTuple):
    """The checksum of one value, and data for an approximate comparison.

    `total` is a projection of the value's floating-point GPU tensors, and `tolerance` the rounding error allowed in it.
    `rest` is the checksum of everything else, which must be equal.
    """

    checksum: int
    total: float = 0.0
    tolerance: float = 0.0
    rest: int = 0

    def is_close(self, other: Digest) -> bool:
        """Return whether two values are equal up to rounding, which differs between GPU models."""
        is_rounding = self.rest == other.rest and abs(self.total - other.total) < self.tolerance
        return self.checksum == other.checksum or is_rounding


def digests_of(values: Sequence[FlatValue]) -> list[Digest]:
    """Return the digest of each value. This reads all elements, and synchronizes once with each device."""
    checksums = [zlib.crc32(ascii(value.tree).encode()) for value in values]
    totals, tolerances = [0.0] * len(values), [0.0] * len(values)
    on_devices: dict[torch.device, list[tuple[int, int, Tensor]]] = defaultdict(list)
    for index, value in enumerate(values):
        for position, tensor in enumerate(value.tensors):
            if tensor.is_cpu:
                checksums[index] = _crc32(tensor.detach(), checksums[index])
            elif tensor.numel():
                on_devices[tensor.device].append((index, position, tensor.detach()))
    rests = list(checksums)
    for device, tensors in on_devices.items():
        table = torch.zeros(len(tensors), 4, dtype=torch.float64, device=device)
        for row, (_, position, tensor) in zip(table, tensors, strict=True):
            _write_sums(tensor, (position + 1) << 44, row)
        for (index, _, tensor), (*bits, total, norm) in zip(tensors, table.tolist(), strict=True):
            checksums[index] = zlib.crc32(repr(bits).encode(), checksums[index])
            if tensor.dtype not in _FLOATS:
                rests[index] = zlib.crc32(repr(bits).encode(), rests[index])
            totals[index] += total
            tolerances[index] += norm * (1e-5 if tensor.element_size() > 2 else 1e-3)
    return list(map(Digest, checksums, totals, tolerances, rests))


def _crc32(tensor: Tensor, checksum: int) -> int:
    for piece in iter_chunks(tensor) if tensor.numel() else ():
        dense = piece.contiguous()
        checksum = zlib.crc32((ctypes.c_char * dense.nbytes).from_address(dense.data_ptr()), checksum)
    return checksum


def _write_sums(tensor: Tensor, seed: int, row: Tensor) -> None:
    """Write two checksums of the tensor's bits to `row`, followed by a projection and the norm if it is floating-point.

    Plain sums are equal for all one-hot vectors or all distributions, so the position must count. A factor per element
    would need memory that a full GPU lacks. The tensor is therefore folded into short vectors, which get the factors.
    """
    in_memory_order = sorted(range(tensor.dim()), key=tensor.stride, reverse=True)
    values = tensor.permute(in_memory_order).reshape(-1)
    integers = as_integers(values)
    bits = torch.zeros((), dtype=torch.int64, device=tensor.device)
    for length in _FOLD_LENGTHS:
        factors = torch.arange(length, device=tensor.device).add_(seed + (length << 16))
        for multiplier in _MULTIPLIERS:  # a hash of the position, which unlike random numbers is equal on all GPUs
            factors.mul_(multiplier).bitwise_xor_(factors >> 29)
        # The integer sums may overflow, because a wider dtype would need a copy.
        bits += (_fold(integers, length, integers.dtype) * (factors | 1)).sum()
        if tensor.dtype in _FLOATS:
            dtype = torch.promote_types(tensor.dtype, torch.float32)
            row[2] += (_fold(values, length, dtype) * (factors >> 44).to(dtype)).sum() / 2**19
    row[0], row[1] = bits >> 32, bits % 2**32
    if tensor.dtype in _FLOATS:
        row[3] = torch.linalg.vector_norm(tensor, dtype=torch.promote_types(tensor.dtype, torch.float32))


def _fold(values: Tensor, length: int, dtype: torch.dtype) -> Tensor:
    """Return the sums of the values whose indices are equal modulo `length`."""
    rows, remainder = divmod(len(values), length)
    sums = values[: rows * length].view(rows, length).sum(0, dtype=dtype)
    sums[:remainder] += values[rows * length :]
    return sums
