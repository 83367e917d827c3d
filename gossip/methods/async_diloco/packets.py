"""Blocks of the weights, and the format of a packet.

A packet has a header, the exact values of the buffers of its block, and one or two *planes*. A plane is the scales and
signs of the parameters of the block. A second plane compresses what the first one has left out.
"""

from __future__ import annotations

import itertools
import struct
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from gosgd.gossip.methods.async_diloco.sign_compression import GROUP, SCALE, compressed_bytes, groups_in

_FEWEST_BLOCKS, _MOST_BLOCKS = 8, 16
_LARGE_BLOCK = 1 << 20
_SMALLEST_BLOCK = 8 * GROUP
_HEADER = struct.Struct("<fB?H")


class Header(NamedTuple):
    """The first bytes of a packet.

    Attributes:
        share: 1 divided by the number of workers that trained when the packet was made.
        planes: bits for each parameter.
        final: whether the sender has made all its steps, so that its buffers count in the final model.
        rotation: selects the rotation of the first plane. The second plane has the next one.
    """

    share: float
    planes: int
    final: bool
    rotation: int = 0

    @classmethod
    def of(cls, packet: Tensor) -> Header:
        """Read the header of a packet in host memory."""
        return cls(*_HEADER.unpack_from(packet.numpy().data))

    def write(self, packet: Tensor) -> None:
        """Write the header of a packet in host memory."""
        _HEADER.pack_into(packet.numpy().data, 0, *self)


class Body(NamedTuple):
    """Views of the rest of a packet: buffers [n], scales [planes, groups] and signs [planes, parameters / 8]."""

    buffers: Tensor
    scales: Tensor
    signs: Tensor


class Matrix(NamedTuple):
    """A hidden matrix whose rows follow each other in a vector, from the element `start` on."""

    start: int
    rows: int
    columns: int

    @property
    def stop(self) -> int:
        """Index of the first element after the matrix."""
        return self.start + self.rows * self.columns

    def of(self, vector: Tensor) -> Tensor:
        """Return the matrix as a view of a vector."""
        return vector[self.start : self.stop].view(self.rows, self.columns)


class Block(NamedTuple):
    """The elements of the vector that one packet is about: a part of the parameters, and a part of the buffers."""

    parameters: slice
    buffers: slice

    @property
    def parameter_count(self) -> int:
        """Number of elements in `parameters`."""
        return int(self.parameters.stop - self.parameters.start)

    @property
    def buffer_count(self) -> int:
        """Number of elements in `buffers`."""
        return int(self.buffers.stop - self.buffers.start)

    def packet_bytes(self, planes: int, dtype: torch.dtype) -> int:
        """Return the size of a packet whose buffers have this dtype."""
        return _HEADER.size + self.buffer_count * dtype.itemsize + planes * compressed_bytes(self.parameter_count)

    def body(self, packet: Tensor, planes: int, dtype: torch.dtype) -> Body:
        """Return the parts of a packet on any device."""
        scale_bytes = planes * groups_in(self.parameter_count) * SCALE.itemsize
        sizes = [_HEADER.size, self.buffer_count * dtype.itemsize, scale_bytes, planes * self.parameter_count // 8]
        _, buffers, scales, signs = torch.split(packet, sizes)
        return Body(buffers.view(dtype), scales.view(SCALE).view(planes, -1), signs.view(planes, -1))


def split_into_blocks(parameters: int, buffers: int, matrices: Sequence[Matrix] = ()) -> list[Block]:
    """Divide a vector into blocks of similar size, none of which ends within a matrix.

    Args:
        parameters: number of its first elements that are parameters, a multiple of 8.
        buffers: number of the elements that follow them.
        matrices: each begins at a multiple of 8.
    """
    count = _count_blocks(parameters)
    bounds = [0]
    for block in range(1, count):
        bound = parameters * block // count // GROUP * GROUP
        for matrix in matrices:
            if matrix.start < bound < matrix.stop:
                bound = matrix.start if bound - matrix.start < matrix.stop - bound else -(-matrix.stop // 8) * 8
        # The smallest block sets the size from which packets are timed, and how many of them are kept.
        if min(bound - bounds[-1], parameters - bound) > parameters / count / 4:
            bounds.append(bound)
    bounds.append(parameters)
    buffer_bounds = [parameters + buffers * block // (len(bounds) - 1) for block in range(len(bounds))]
    pairs = zip(itertools.pairwise(bounds), itertools.pairwise(buffer_bounds), strict=True)
    return [Block(slice(*of_parameters), slice(*of_buffers)) for of_parameters, of_buffers in pairs]


def _count_blocks(parameters: int) -> int:
    return min(-(-parameters // _SMALLEST_BLOCK), max(_FEWEST_BLOCKS, min(_MOST_BLOCKS, parameters // _LARGE_BLOCK)))


def split_large(matrices: Sequence[Matrix], parameters: int) -> Iterator[Matrix]:
    """Divide the rows of each matrix that is larger than two blocks. In one packet it would arrive too late."""
    largest = 2 * parameters // _count_blocks(parameters)
    for start, rows, columns in matrices:
        parts = -(-rows * columns // largest)
        step = -(-rows // (8 * parts)) * 8  # so that each part begins at a multiple of 8
        for row in range(0, rows, step):
            yield Matrix(start + row * columns, min(step, rows - row), columns)


def base_dtype(weights: torch.dtype) -> torch.dtype:
    """Return the dtype of the base. With 16 bits, its sums would depend too much on the order of the packets."""
    return torch.promote_types(weights, torch.float32)


def round_bytes(blocks: list[Block], planes: int, weights: torch.dtype) -> int:
    """Return the size of one packet of every block."""
    return sum(block.packet_bytes(planes, base_dtype(weights)) for block in blocks)
