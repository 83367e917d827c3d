"""Size and number format of the weight vectors that workers exchange."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from gosgd.gossip.membership.control_words import ON_GPU
from gosgd.gossip.membership.member import MAX_BLOCKS

_WIRE_DTYPES = (None, torch.float32, torch.float16, torch.bfloat16)
_SHIFT = 32
"""A SLOT word holds the slot's number below this bit, and the index of the message's dtype above it."""
_SMALLEST_BLOCK = 1 << 20


def default_blocks(dimension: int) -> int:
    """Number of blocks that a vector is exchanged in: 1 for small ones, whose messages cost more than their copy."""
    return min(MAX_BLOCKS, max(1, dimension // _SMALLEST_BLOCK))


@dataclass(frozen=True)
class VectorSpec:
    """The weight vectors of a job, and the slots that a worker has for messages.

    Attributes:
        dimension: D, elements of a vector.
        dtype: of the weights.
        slots: number of messages of a worker that can be unread at once; each takes one block.
        fingerprint: of the model, see `gosgd.gossip.flat_parameters.FlatParameters`.
        wire_dtype: dtype of the weights in messages; None for `dtype`.
        blocks: number of blocks that the vector is exchanged in.
    """

    dimension: int
    dtype: torch.dtype = torch.float32
    slots: int = 0
    fingerprint: int = 0
    wire_dtype: torch.dtype | None = None
    blocks: int = 1

    @property
    def block_size(self) -> int:
        """Elements of a block; the last one may be shorter."""
        return -(-self.dimension // self.blocks)

    def part(self, block: int) -> slice:
        """The elements of a block."""
        return slice(block * self.block_size, min((block + 1) * self.block_size, self.dimension))

    def encode(self, slot: int, exact: bool) -> int:
        """The SLOT word for a message in a slot.

        Args:
            exact: whether the weights must not be rounded.
        """
        rounded = not exact and self.wire_dtype is not None and self.wire_dtype.itemsize < self.dtype.itemsize
        return slot | _WIRE_DTYPES.index(self.wire_dtype) << _SHIFT if rounded else slot

    def decode(self, slot: Tensor, word: int) -> Tensor:
        """The message [block_size] that a SLOT word describes, as a view of its slot.

        Raises:
            ValueError: there is no such format; the sender runs another version.
        """
        number = (word & ~ON_GPU) >> _SHIFT
        if number >= len(_WIRE_DTYPES):
            raise ValueError(f"got a message in format {number}, expected 0 to {len(_WIRE_DTYPES) - 1}")
        dtype = _WIRE_DTYPES[number] or self.dtype
        if dtype.itemsize > self.dtype.itemsize:
            raise ValueError(f"got a message of {dtype}, expected at most {self.dtype.itemsize} bytes an element")
        return slot.view(dtype)[: self.block_size]
