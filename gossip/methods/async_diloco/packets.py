"""Splits the weights into blocks, and defines the wire format of a packet (one block's compressed update).

A packet contains a header, the block's unquantized module buffers, and one or two *bit planes*. A plane holds the signs
and group scales of the update. The second plane quantizes the residual of the first.
"""

import itertools
import struct
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from gosgd.gossip.compression.rotated_sign import GROUP_SIZE, SCALE_DTYPE, compressed_bytes, count_groups

_MIN_BLOCKS, _MAX_BLOCKS = 8, 16
_LARGE_BLOCK_NUMEL = 1 << 20
_MIN_BLOCK_NUMEL = 8 * GROUP_SIZE
_HEADER_STRUCT = struct.Struct("<fB?H")


class Header(NamedTuple):
    """The fixed-size header of a compressed update."""

    share: float  # averaging weight: 1 / the number of training workers when the update was created
    planes: int  # quantization bits per parameter
    final: bool  # True for the sender's last update, whose module buffers are averaged into the final model
    rotation: int = 0  # seed of the random rotation applied before sign quantization; bit 2 uses this seed + 1

    @classmethod
    def of(cls, packet: Tensor) -> Header:
        return cls(*_HEADER_STRUCT.unpack_from(packet.numpy().data))

    def write(self, packet: Tensor) -> None:
        _HEADER_STRUCT.pack_into(packet.numpy().data, 0, *self)


class PacketPayload(NamedTuple):
    """Views into a compressed update: module buffers [n], scales [bits, groups], packed signs [bits, numel / 8]."""

    buffers: Tensor
    scales: Tensor
    signs: Tensor


class Matrix(NamedTuple):
    """Location of a hidden-layer weight matrix in the flat vector, stored row-major at offset `start`."""

    start: int
    rows: int
    columns: int

    @property
    def stop(self) -> int:
        return self.start + self.rows * self.columns

    def of(self, vector: Tensor) -> Tensor:
        return vector[self.start : self.stop].view(self.rows, self.columns)


class Block(NamedTuple):
    """A part of the flattened model that is sent as one message: a parameter slice and a module buffer slice."""

    parameters: slice
    buffers: slice

    @property
    def parameter_count(self) -> int:
        return int(self.parameters.stop - self.parameters.start)

    @property
    def buffer_count(self) -> int:
        return int(self.buffers.stop - self.buffers.start)

    def packet_bytes(self, bits: int, dtype: torch.dtype) -> int:
        return _HEADER_STRUCT.size + self.buffer_count * dtype.itemsize + bits * compressed_bytes(self.parameter_count)

    def body(self, packet: Tensor, bits: int, dtype: torch.dtype) -> PacketPayload:
        """Split a compressed update's bytes, on any device, into views of its module buffers, scales and signs."""
        scale_bytes = bits * count_groups(self.parameter_count) * SCALE_DTYPE.itemsize
        sizes = [_HEADER_STRUCT.size, self.buffer_count * dtype.itemsize, scale_bytes, bits * self.parameter_count // 8]
        _, buffers, scales, signs = torch.split(packet, sizes)
        return PacketPayload(buffers.view(dtype), scales.view(SCALE_DTYPE).view(bits, -1), signs.view(bits, -1))


def split_into_blocks(parameters: int, buffers: int, matrices: Sequence[Matrix] = ()) -> list[Block]:
    """Split the flat vector into blocks of similar size, without cutting through a matrix.

    Args:
        parameters: number of parameter elements at the start of the vector; a multiple of 8.
        buffers: number of module buffer elements after the parameters.
        matrices: locations of the weight matrices to keep whole. Each must start at a multiple of 8.
    """
    num_blocks = _count_blocks(parameters)
    bounds = [0]
    for block in range(1, num_blocks):
        bound = parameters * block // num_blocks // GROUP_SIZE * GROUP_SIZE
        for matrix in matrices:
            if matrix.start < bound < matrix.stop:
                bound = matrix.start if bound - matrix.start < matrix.stop - bound else -(-matrix.stop // 8) * 8
        # Skip a boundary that would leave a tiny block: buffer limits and bandwidth timing use the smallest block size.
        if min(bound - bounds[-1], parameters - bound) > parameters / num_blocks / 4:
            bounds.append(bound)
    bounds.append(parameters)
    buffer_bounds = [parameters + buffers * block // (len(bounds) - 1) for block in range(len(bounds))]
    pairs = zip(itertools.pairwise(bounds), itertools.pairwise(buffer_bounds), strict=True)
    return [Block(slice(*parameter_range), slice(*buffer_range)) for parameter_range, buffer_range in pairs]


def _count_blocks(parameter_numel: int) -> int:
    return min(
        -(-parameter_numel // _MIN_BLOCK_NUMEL),
        max(_MIN_BLOCKS, min(_MAX_BLOCKS, parameter_numel // _LARGE_BLOCK_NUMEL)),
    )


def split_large_matrices(matrices: Sequence[Matrix], parameters: int) -> Iterator[Matrix]:
    """Split by rows any matrix over twice the average message size, since its update would be stale on arrival."""
    max_numel = 2 * parameters // _count_blocks(parameters)
    for start, rows, columns in matrices:
        num_parts = -(-rows * columns // max_numel)
        rows_per_part = -(-rows // (8 * num_parts)) * 8  # so that each part begins at a multiple of 8
        for row in range(0, rows, rows_per_part):
            yield Matrix(start + row * columns, min(rows_per_part, rows - row), columns)


def base_dtype(weights: torch.dtype) -> torch.dtype:
    """Return the global weights' dtype, at least float32: 16-bit sums depend too much on the order of updates."""
    return torch.promote_types(weights, torch.float32)


def round_bytes(blocks: list[Block], bits: int, weights: torch.dtype) -> int:
    """Return the size in bytes of one compressed update of the whole model."""
    return sum(block.packet_bytes(bits, base_dtype(weights)) for block in blocks)
