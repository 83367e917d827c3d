"""Checksums that show whether a value has changed, and whether two ranks have the same value."""

from __future__ import annotations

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


class Digest(NamedTuple):
    """The checksum of one value, and data for an approximate comparison.

    `total` is the sum of the value's floating-point GPU tensors, and `tolerance` the rounding error allowed in it.
    """

    checksum: int
    total: float = 0.0
    tolerance: float = 0.0

    def is_close(self, other: Digest) -> bool:
        """Return whether two values are equal up to rounding, which differs between GPU models."""
        return self.checksum == other.checksum or abs(self.total - other.total) < self.tolerance


def digests_of(values: Sequence[FlatValue]) -> list[Digest]:
    """Return the digest of each value. This reads all elements, and synchronizes once with each device."""
    checksums = [zlib.crc32(ascii(value.tree).encode()) for value in values]
    totals, tolerances = [0.0] * len(values), [0.0] * len(values)
    on_devices: dict[torch.device, list[tuple[int, Tensor]]] = defaultdict(list)
    for index, value in enumerate(values):
        for tensor in value.tensors:
            if tensor.is_cpu:
                checksums[index] = _crc32(tensor.detach(), checksums[index])
            elif tensor.numel():
                on_devices[tensor.device].append((index, tensor.detach()))
    for device, tensors in on_devices.items():
        table = torch.zeros(len(tensors), 4, dtype=torch.float64, device=device)
        for row, (_, tensor) in zip(table, tensors, strict=True):
            _write_sums(tensor, row)
        for (index, tensor), (*bits, total, norm) in zip(tensors, table.tolist(), strict=True):
            checksums[index] = zlib.crc32(repr(bits).encode(), checksums[index])
            totals[index] += total
            tolerances[index] += norm * (1e-5 if tensor.element_size() > 2 else 1e-3)
    return list(map(Digest, checksums, totals, tolerances))


def _crc32(tensor: Tensor, checksum: int) -> int:
    for piece in iter_chunks(tensor) if tensor.numel() else ():
        dense = piece.contiguous()
        checksum = zlib.crc32((ctypes.c_char * dense.nbytes).from_address(dense.data_ptr()), checksum)
    return checksum


def _write_sums(tensor: Tensor, row: Tensor) -> None:
    """Write two checksums of the tensor's bits to `row`, followed by its sum and norm if it is floating-point.

    The integer sums may overflow, because a wider dtype would need a copy. The second, strided sum detects reordering.
    """
    integers = as_integers(tensor).unsqueeze(0)
    for column, part in enumerate((integers, integers[..., ::3])):
        total = part.sum(dtype=part.dtype)
        row[column] = total % 2**52 if total.dtype == torch.int64 else total
    if tensor.dtype in _FLOATS:
        dtype = torch.promote_types(tensor.dtype, torch.float32)
        row[2], row[3] = tensor.sum(dtype=dtype), torch.linalg.vector_norm(tensor, dtype=dtype)
