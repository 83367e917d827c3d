"""Size and number format of the weight vectors that workers exchange."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from gosgd.gossip.communication.membership.member import MAX_BLOCKS
from gosgd.gossip.weights.int8_format import Int8Layout

_WIRE_DTYPES = (None, torch.float32, torch.float16, torch.bfloat16, torch.int8)
# From its lowest bit on, a SLOT word holds the slot's number, the index of the message's dtype, ON_GPU, and the block.
# In slots of bytes, the length in words of 8 bytes takes the place of the block.
_DTYPE_SHIFT = 32
_DTYPE_MASK = 0xFF
_BLOCK_SHIFT = 41
_SMALLEST_BLOCK = 1 << 20


def default_blocks(dimension: int) -> int:
    """Number of blocks that a vector is exchanged in: 1 for small ones, whose messages cost more than their copy."""
    return min(MAX_BLOCKS, max(1, dimension // _SMALLEST_BLOCK))


def with_block(word: int, block: int) -> int:
    """Add the block to the SLOT word of an int8 message, whose length depends on it. Other words stay as they are."""
    is_int8 = word >> _DTYPE_SHIFT & _DTYPE_MASK == _WIRE_DTYPES.index(torch.int8)
    return word | block << _BLOCK_SHIFT if is_int8 else word


def with_length(word: int, nbytes: int) -> int:
    """Add the length of a message to the SLOT word of a slot of bytes, so that other hosts read no more than that."""
    return word | -(-nbytes // 8) << _BLOCK_SHIFT


@dataclass(frozen=True)
class VectorSpec:
    """The weight vectors of a job, and the slots that a worker has for messages.

    Attributes:
        dimension: D, elements of a vector.
        slots: number of messages of a worker that can be unread at once; each takes one block.
        fingerprint: of the model, see `gosgd.gossip.weights.flat_parameters.FlatParameters`.
        wire_dtype: dtype of the weights in messages; None for `dtype`.
        blocks: number of blocks that the vector is exchanged in.
        buffers: number of elements at the end of the vector that are buffers, which int8 messages do not round.
        slot_bytes: size of a slot if messages are bytes of any length; 0 if each is a block of the weights.
    """

    dimension: int
    dtype: torch.dtype = torch.float32
    slots: int = 0
    fingerprint: int = 0
    wire_dtype: torch.dtype | None = None
    blocks: int = 1
    buffers: int = 0
    slot_bytes: int = 0

    @property
    def slot_size(self) -> int:
        """Elements of a slot."""
        return self.slot_bytes or self.block_size

    @property
    def slot_dtype(self) -> torch.dtype:
        """Dtype of the elements of a slot."""
        return torch.uint8 if self.slot_bytes else self.dtype

    @property
    def block_size(self) -> int:
        """Elements of a block; the last one may be shorter."""
        return -(-self.dimension // self.blocks)

    def part(self, block: int) -> slice:
        """The elements of a block."""
        return slice(block * self.block_size, min((block + 1) * self.block_size, self.dimension))

    def int8_layout(self, block: int) -> Int8Layout:
        """The layout of an int8 message with a block."""
        return Int8Layout.of(range(self.dimension)[self.part(block)], self.dimension - self.buffers, self.dtype)

    def message_bytes(self) -> int:
        """Bytes of the messages with all blocks, if they may be rounded."""
        if self.wire_dtype == torch.int8:
            return sum(self.int8_layout(block).nbytes for block in range(self.blocks))
        return self.dimension * min(self.dtype.itemsize, (self.wire_dtype or self.dtype).itemsize)

    def encode(self, slot: int, exact: bool) -> int:
        """The SLOT word for a message in a slot.

        Args:
            exact: whether the weights must not be rounded.
        """
        rounded = not exact and self.wire_dtype is not None and self.wire_dtype.itemsize < self.dtype.itemsize
        return slot | _WIRE_DTYPES.index(self.wire_dtype) << _DTYPE_SHIFT if rounded else slot

    def decode(self, slot: Tensor, word: int) -> Tensor:
        """The message that a SLOT word describes, as a view of its slot: [block_size], or all its bytes for int8.

        Raises:
            ValueError: there is no such format; the sender runs another version.
        """
        if self.slot_bytes:
            return slot[: 8 * (word >> _BLOCK_SHIFT)]
        number = word >> _DTYPE_SHIFT & _DTYPE_MASK
        if number >= len(_WIRE_DTYPES):
            raise ValueError(f"got a message in format {number}, expected 0 to {len(_WIRE_DTYPES) - 1}")
        dtype = _WIRE_DTYPES[number] or self.dtype
        if dtype.itemsize > self.dtype.itemsize:
            raise ValueError(
                f"got a message with dtype {dtype}, expected at most {self.dtype.itemsize} bytes per element"
            )
        block = word >> _BLOCK_SHIFT
        if block >= self.blocks:
            raise ValueError(f"got a message with block {block}, expected 0 to {self.blocks - 1}")
        if dtype != torch.int8:
            return slot.view(dtype)[: self.block_size]
        layout = self.int8_layout(block)
        if layout.groups:
            return slot.view(dtype)[: layout.nbytes]
        # Nothing in this block is rounded. It may even be empty, but the network cannot read 0 bytes.
        return slot[: max(1, layout.head + layout.tail)]
