"""Size, block layout and wire format of the weight vectors that workers exchange."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from gosgd.gossip.communication.membership.member import MAX_BLOCKS
from gosgd.gossip.weights.int8_format import Int8Layout

_WIRE_DTYPES = (None, torch.float32, torch.float16, torch.bfloat16, torch.int8)
# Bit fields of a SLOT word, from low to high: slot index, wire dtype index, ON_GPU flag, weight block.
# For raw byte messages, the last field instead holds the length in units of 8 bytes.
_DTYPE_SHIFT = 32
_DTYPE_MASK = 0xFF
_BLOCK_SHIFT = 41
_MIN_BLOCK_NUMEL = 1 << 20


def default_blocks(dimension: int) -> int:
    """Return how many blocks to split a vector into. Small vectors get one, since per-message overhead dominates."""
    return min(MAX_BLOCKS, max(1, dimension // _MIN_BLOCK_NUMEL))


def with_block(word: int, block: int) -> int:
    """Add the block index to the SLOT word if the message is int8, because its length depends on the block."""
    is_int8 = word >> _DTYPE_SHIFT & _DTYPE_MASK == _WIRE_DTYPES.index(torch.int8)
    return word | block << _BLOCK_SHIFT if is_int8 else word


def with_length(word: int, nbytes: int) -> int:
    """Add a raw byte message's length to its SLOT word, so that remote hosts do not download the whole slot."""
    return word | -(-nbytes // 8) << _BLOCK_SHIFT


@dataclass(frozen=True)
class VectorSpec:
    """Describes a job's flat weight vector and each worker's message buffers.

    Attributes:
        dimension: number of elements in the vector (D).
        slots: number of message buffers per worker. Each holds one block until the receiver has read it.
        fingerprint: hash that identifies the model; see `gosgd.gossip.weights.flat_parameters.FlatParameters`.
        wire_dtype: dtype of the weights in messages. Defaults to `dtype`.
        blocks: number of blocks that the vector is split into for sending.
        buffers: number of trailing elements that are module buffers, which int8 messages do not quantize.
        slot_bytes: slot size for variable-length byte messages, or 0 if messages are weight blocks.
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
        """Number of elements per slot."""
        return self.slot_bytes or self.block_size

    @property
    def slot_dtype(self) -> torch.dtype:
        return torch.uint8 if self.slot_bytes else self.dtype

    @property
    def block_size(self) -> int:
        """Number of elements per block. The last block may be shorter."""
        return -(-self.dimension // self.blocks)

    def part(self, block: int) -> slice:
        """Return the slice of the flat vector that a block covers."""
        return slice(block * self.block_size, min((block + 1) * self.block_size, self.dimension))

    def int8_layout(self, block: int) -> Int8Layout:
        return Int8Layout.of(range(self.dimension)[self.part(block)], self.dimension - self.buffers, self.dtype)

    def message_bytes(self) -> int:
        """Return the number of bytes needed to send all blocks, after any quantization."""
        if self.wire_dtype == torch.int8:
            return sum(self.int8_layout(block).nbytes for block in range(self.blocks))
        return self.dimension * min(self.dtype.itemsize, (self.wire_dtype or self.dtype).itemsize)

    def encode(self, slot: int, exact: bool) -> int:
        """Pack a slot index and the wire dtype into a SLOT word. `exact` disables quantization."""
        quantized = not exact and self.wire_dtype is not None and self.wire_dtype.itemsize < self.dtype.itemsize
        return slot | _WIRE_DTYPES.index(self.wire_dtype) << _DTYPE_SHIFT if quantized else slot

    def decode(self, slot: Tensor, word: int) -> Tensor:
        """View a slot as the message that a SLOT word describes: shape [block_size], or the packed bytes for int8.

        Raises:
            ValueError: the format is unknown, which means that the sender runs a different gosgd version.
        """
        if self.slot_bytes:
            return slot[: 8 * (word >> _BLOCK_SHIFT)]
        dtype_index = word >> _DTYPE_SHIFT & _DTYPE_MASK
        if dtype_index >= len(_WIRE_DTYPES):
            raise ValueError(f"got a message in format {dtype_index}, expected 0 to {len(_WIRE_DTYPES) - 1}")
        dtype = _WIRE_DTYPES[dtype_index] or self.dtype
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
        # This block has no quantized groups and may even be empty, but a network read needs at least one byte.
        return slot[: max(1, layout.head + layout.tail)]
