"""Size, block layout and wire format of the weight vectors that workers exchange."""

from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor

from gosgd.gossip.compression.loading import Compression
from gosgd.gossip.compression.wire_format import WireFormat

# A 64-bit descriptor tells the receiver how to read a message. From the low bits up, it holds the buffer index, the
# message's format, the ON_GPU flag, and the model block's index (or, for raw bytes, the length in `_length_unit`s).
_FORMAT_SHIFT = 32
_FORMAT_MASK = 0xFF
_EXACT, _COMPRESSED = 0, 1
_BLOCK_SHIFT = 41
_MIN_BLOCK_NUMEL = 1 << 20
MAX_DEFAULT_BLOCKS = 8


def default_block_count(dimension: int) -> int:
    """Return how many blocks to split a vector into. Small vectors get one, since per-message overhead dominates."""
    return min(MAX_DEFAULT_BLOCKS, max(1, dimension // _MIN_BLOCK_NUMEL))


def is_compressed(descriptor: int) -> bool:
    """Return whether a message uses `exchange.compress`."""
    return descriptor >> _FORMAT_SHIFT & _FORMAT_MASK != _EXACT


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
    blocks: int = 1  # number of blocks that the vector is split into for sending
    buffers: int = 0  # number of trailing elements that are module buffers, which are not compressed
    slot_bytes: int = 0  # buffer size for variable-length byte messages, or 0 if messages are weight blocks
    compression: Compression | None = None
    tensor_starts: tuple[int, ...] = ()  # offsets of the parameters, at which a compressor may start a new group

    @property
    def slot_size(self) -> int:
        """Number of elements per message buffer."""
        return self.slot_bytes or self.block_size

    @property
    def slot_dtype(self) -> torch.dtype:
        return torch.uint8 if self.slot_bytes else self.dtype

    @cached_property
    def block_size(self) -> int:
        """Number of elements per block. The last block may be shorter."""
        return -(-self.dimension // self.blocks)

    def part(self, block: int) -> slice:
        """Return the slice of the flat vector that a block covers."""
        return slice(block * self.block_size, min((block + 1) * self.block_size, self.dimension))

    @cached_property
    def wire_format(self) -> WireFormat | None:
        """The layout of compressed messages, or None if the weights are sent as they are."""
        if self.compression is None:
            return None
        parts = [range(self.dimension)[self.part(block)] for block in range(self.blocks)]
        return WireFormat(self.compression, parts, self.dimension - self.buffers, self.tensor_starts, self.dtype)

    def message_bytes(self, for_scaling: bool = False) -> int:
        """Return the number of bytes needed to send all blocks. See `WireFormat.nbytes` for `for_scaling`."""
        if self.wire_format is None:
            return self.dimension * self.dtype.itemsize
        return sum(self.wire_format.nbytes(block, for_scaling) for block in range(self.blocks))

    def bytes_for_scaling(self, message: Tensor, descriptor: int) -> int:
        """Return the size of a message that `simulate.model_size` multiplies."""
        if self.wire_format is None or not is_compressed(descriptor):
            return message.nbytes
        return self.wire_format.nbytes(descriptor >> _BLOCK_SHIFT, for_scaling=True)

    def encode(self, slot: int, exact: bool) -> int:
        """Pack the buffer index `slot` and the message's format into one integer. `exact` disables compression."""
        return slot if exact or self.compression is None else slot | _COMPRESSED << _FORMAT_SHIFT

    def decode(self, slot: Tensor, descriptor: int) -> Tensor:
        """View the buffer `slot` with the dtype and the length of the message that `descriptor` stands for.

        Raises:
            ValueError: the format is unknown, which means that the sender runs a different gosgd version.
        """
        if self.slot_bytes:
            return slot[: _length_unit(self.slot_bytes) * (descriptor >> _BLOCK_SHIFT)]
        block = descriptor >> _BLOCK_SHIFT
        if block >= self.blocks:
            raise ValueError(f"got a message with block {block}, expected 0 to {self.blocks - 1}")
        message_format = descriptor >> _FORMAT_SHIFT & _FORMAT_MASK
        if message_format == _EXACT:
            return slot[: self.block_size]
        if self.wire_format is None or message_format != _COMPRESSED:
            raise ValueError(f"got a message in format {message_format}, expected one that this worker sends")
        return self.wire_format.view(slot, block)
