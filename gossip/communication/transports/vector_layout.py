"""Size, block layout and wire format of the weight vectors that workers exchange."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from gosgd.gossip.weights.int8_format import Int8Layout, bytes_per_parameter

_WIRE_DTYPES = (None, torch.float32, torch.float16, torch.bfloat16, torch.int8)
# A 64-bit descriptor tells the receiver how to read a message. From the low bits up, it holds the buffer index, the
# dtype's index, the ON_GPU flag, and the model block's index (or, for raw bytes, the length in `_length_unit`s).
_DTYPE_SHIFT = 32
_DTYPE_MASK = 0xFF
_BLOCK_SHIFT = 41
_MIN_BLOCK_NUMEL = 1 << 20
MAX_DEFAULT_BLOCKS = 8


def default_block_count(dimension: int) -> int:
    """Return how many blocks to split a vector into. Small vectors get one, since per-message overhead dominates."""
    return min(MAX_DEFAULT_BLOCKS, max(1, dimension // _MIN_BLOCK_NUMEL))


def is_int8(descriptor: int) -> bool:
    return descriptor >> _DTYPE_SHIFT & _DTYPE_MASK == _WIRE_DTYPES.index(torch.int8)


def with_block(descriptor: int, block: int) -> int:
    """Pack the model block's index into an int8 message's descriptor, so that the receiver can compute its length."""
    return descriptor | block << _BLOCK_SHIFT if is_int8(descriptor) else descriptor


def _length_unit(slot_bytes: int) -> int:
    """Return a number of bytes that is large enough for any message's length to fit in its descriptor."""
    return 8 * max(1, -(-slot_bytes // (32 << 20)))


def with_length(descriptor: int, nbytes: int, slot_bytes: int = 0) -> int:
    """Pack a message's length into its 64-bit descriptor, so that remote hosts do not download the whole buffer."""
    return descriptor | -(-nbytes // _length_unit(slot_bytes)) << _BLOCK_SHIFT


@dataclass(frozen=True)
class VectorSpec:
    """Describes a job's flat weight vector and each worker's message buffers."""

    dimension: int  # number of elements in the flat weight vector
    dtype: torch.dtype = torch.float32
    slots: int = 0  # message buffers per worker; each holds one block until the receiver has read it
    fingerprint: int = 0  # hash that identifies the model
    wire_dtype: torch.dtype | None = None  # dtype of the weights in messages; defaults to `dtype`
    blocks: int = 1  # number of blocks that the vector is split into for sending
    buffers: int = 0  # number of trailing elements that are module buffers, which int8 messages do not quantize
    slot_bytes: int = 0  # buffer size for variable-length byte messages, or 0 if messages are weight blocks

    @property
    def slot_size(self) -> int:
        """Number of elements per message buffer."""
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

    def int8_bytes(self, block: int, for_scaling: bool) -> int:
        """Return the size of a block's int8 message.

        `for_scaling` counts all parameters as quantized. The few at the ends of a block are not, but their number does
        not grow with the model, so `simulate.model_size` must not multiply their additional bytes.
        """
        if not for_scaling:
            return self.int8_layout(block).nbytes
        parameters = len(range(self.dimension - self.buffers)[self.part(block)])
        buffers = len(range(self.dimension)[self.part(block)]) - parameters
        return round(parameters * bytes_per_parameter(self.dtype)) + buffers * self.dtype.itemsize

    def message_bytes(self, for_scaling: bool = False) -> int:
        """Return the number of bytes needed to send all blocks, after any quantization."""
        if self.wire_dtype == torch.int8:
            return sum(self.int8_bytes(block, for_scaling) for block in range(self.blocks))
        return self.dimension * min(self.dtype.itemsize, (self.wire_dtype or self.dtype).itemsize)

    def encode(self, slot: int, exact: bool) -> int:
        """Pack the buffer index `slot` and the message's dtype into one integer. `exact` disables quantization."""
        is_quantized = not exact and self.wire_dtype is not None and self.wire_dtype.itemsize < self.dtype.itemsize
        return slot | _WIRE_DTYPES.index(self.wire_dtype) << _DTYPE_SHIFT if is_quantized else slot

    def decode(self, slot: Tensor, descriptor: int) -> Tensor:
        """View the buffer `slot` with the dtype encoded in `descriptor`: shape [block_size], or packed bytes for int8.

        Raises:
            ValueError: the format is unknown, which means that the sender runs a different gosgd version.
        """
        if self.slot_bytes:
            return slot[: _length_unit(self.slot_bytes) * (descriptor >> _BLOCK_SHIFT)]
        dtype_index = descriptor >> _DTYPE_SHIFT & _DTYPE_MASK
        if dtype_index >= len(_WIRE_DTYPES):
            raise ValueError(f"got a message in format {dtype_index}, expected 0 to {len(_WIRE_DTYPES) - 1}")
        dtype = _WIRE_DTYPES[dtype_index] or self.dtype
        if dtype.itemsize > self.dtype.itemsize:
            raise ValueError(
                f"got a message with dtype {dtype}, expected at most {self.dtype.itemsize} bytes per element"
            )
        block = descriptor >> _BLOCK_SHIFT
        if block >= self.blocks:
            raise ValueError(f"got a message with block {block}, expected 0 to {self.blocks - 1}")
        if dtype != torch.int8:
            return slot.view(dtype)[: self.block_size]
        layout = self.int8_layout(block)
        if layout.groups:
            return slot.view(dtype)[: layout.nbytes]
        # This block has no quantized groups and may even be empty, but a network read needs at least one byte.
        return slot[: max(1, layout.head + layout.tail)]
