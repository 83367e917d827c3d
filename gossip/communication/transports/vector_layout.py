"""Size, block layout and wire format of the weight vectors that workers exchange."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor

from gosgd.gossip.compression.int8 import Int8Layout
from gosgd.gossip.compression.loading import Compression
from gosgd.gossip.compression.wire_format import COMPRESSED, WireFormat

_WIRE_DTYPES = (None, torch.float32, torch.float16, torch.bfloat16, torch.int8, COMPRESSED)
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


def _dtype_index(descriptor: int) -> int:
    return descriptor >> _DTYPE_SHIFT & _DTYPE_MASK


def is_int8(descriptor: int) -> bool:
    return _dtype_index(descriptor) == _WIRE_DTYPES.index(torch.int8)


def is_compressed(descriptor: int) -> bool:
    """Return whether a message uses `exchange.compress` or `wire_dtype`."""
    return _dtype_index(descriptor) != 0


def with_block(descriptor: int, block: int) -> int:
    """Pack the block's index into a compressed message's descriptor, so that the receiver can compute its length."""
    return descriptor | block << _BLOCK_SHIFT if is_compressed(descriptor) else descriptor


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
    buffers: int = 0  # number of trailing elements that are module buffers, which are not compressed
    slot_bytes: int = 0  # buffer size for variable-length byte messages, or 0 if messages are weight blocks
    compression: Compression | None = None  # replaces `wire_dtype`
    tensor_starts: tuple[int, ...] = ()  # offsets of the parameters, at which a compressor may start a new group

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
        return self.wire_format(torch.int8).nbytes(block, for_scaling)

    @property
    def message_dtype(self) -> torch.dtype | None:
        """The dtype that marks this worker's compressed messages, or None if it sends the weights as they are."""
        if self.compression is not None:
            return COMPRESSED
        is_smaller = self.wire_dtype is not None and self.wire_dtype.itemsize < self.dtype.itemsize
        return self.wire_dtype if is_smaller else None

    @cached_property
    def _wire_formats(self) -> dict[torch.dtype, WireFormat]:
        return {}

    def wire_format(self, message_dtype: torch.dtype) -> WireFormat:
        """Return the format of compressed messages. A peer's `wire_dtype` may differ from this worker's."""
        if message_dtype not in self._wire_formats:
            parts = [range(self.dimension)[self.part(block)] for block in range(self.blocks)]
            self._wire_formats[message_dtype] = WireFormat(
                message_dtype, self.compression, parts, self.dimension - self.buffers, self.tensor_starts, self.dtype
            )
        return self._wire_formats[message_dtype]

    def message_bytes(self, for_scaling: bool = False) -> int:
        """Return the number of bytes needed to send all blocks. See `WireFormat.nbytes` for `for_scaling`."""
        if self.message_dtype is None:
            return self.dimension * self.dtype.itemsize
        return sum(self.wire_format(self.message_dtype).nbytes(block, for_scaling) for block in range(self.blocks))

    def bytes_for_scaling(self, message: Tensor, descriptor: int) -> int:
        """Return the size of a message that `simulate.model_size` multiplies."""
        dtype = _WIRE_DTYPES[_dtype_index(descriptor)]
        if dtype is None or dtype.is_floating_point:
            return message.nbytes
        return self.wire_format(dtype).nbytes(descriptor >> _BLOCK_SHIFT, for_scaling=True)

    def encode(self, slot: int, exact: bool) -> int:
        """Pack the buffer index `slot` and the message's dtype into one integer. `exact` disables compression."""
        return slot if exact else slot | _WIRE_DTYPES.index(self.message_dtype) << _DTYPE_SHIFT

    def decode(self, slot: Tensor, descriptor: int) -> Tensor:
        """View the buffer `slot` with the dtype and the length of the message that `descriptor` stands for.

        Raises:
            ValueError: the format is unknown, which means that the sender runs a different gosgd version.
        """
        if self.slot_bytes:
            return slot[: _length_unit(self.slot_bytes) * (descriptor >> _BLOCK_SHIFT)]
        dtype_index = _dtype_index(descriptor)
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
        return slot[: self.block_size] if dtype == self.dtype else self.wire_format(dtype).view(slot, block)
