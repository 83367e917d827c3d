"""The compressed messages for all blocks of a model. Their sizes follow from the model's layout alone."""

import zlib
from collections.abc import Sequence
from itertools import pairwise

import torch
from torch import Tensor

from gosgd.gossip.compression.base import Placement, TensorSpec
from gosgd.gossip.compression.loading import Compression
from gosgd.gossip.compression.message_format import MessageFormat
from gosgd.utils.errors import ConfigError

COMPRESSED = torch.uint8
"""The dtype of compressed messages."""


class WireFormat:
    """Lays out one message per block.

    Args:
        parts: the blocks of the flat weights, largest first.
        parameter_size: the number of leading elements that are parameters. Module buffers follow.
        tensor_starts: the offsets of the parameters.

    Raises:
        ConfigError: a user's compressor fails, or its message does not fit in the buffer for an uncompressed block.
    """

    def __init__(
        self,
        compression: Compression,
        parts: Sequence[range],
        parameter_size: int,
        tensor_starts: Sequence[int],
        dtype: torch.dtype,
    ) -> None:
        self.compression = compression
        self._parts = parts
        self._itemsize = dtype.itemsize
        self.messages = []
        for part in parts:
            end = max(part.start, min(part.stop, parameter_size))
            edges = [part.start, *sorted({start for start in tensor_starts if part.start < start < end}), end]
            placement = Placement(part.start, tuple(stop - start for start, stop in pairwise(edges)), dtype)
            buffers = TensorSpec((len(part) - placement.numel,), dtype)
            self.messages.append(MessageFormat(compression.sizer, placement, buffers))
        self._is_exact = [self._saves_nothing(block) for block in range(len(parts))]
        largest, capacity = max(map(self.nbytes, range(len(parts)))), len(parts[0]) * dtype.itemsize
        if largest > capacity:
            raise ConfigError(
                f"compressor {compression.name}: got a message of {largest:,} bytes for {len(parts[0]):,} values,"
                f" expected at most their uncompressed {capacity:,} bytes; return smaller tensors from encode"
            )

    @property
    def fingerprint(self) -> int:
        """A hash of the compressor's name and of the shapes that it sends."""
        return zlib.crc32(repr((self.compression.name, [message.specs for message in self.messages])).encode())

    def _saves_nothing(self, block: int) -> bool:
        """Return whether a block has too few parameters for compression to save anything."""
        message, uncompressed_bytes = self.messages[block], len(self._parts[block]) * self._itemsize
        if self.compression.is_built_in or not message.placement.numel:
            return message.nbytes >= uncompressed_bytes
        # A user's compressor may only simulate a format. It is skipped only for a small remainder before the buffers.
        return message.nbytes > uncompressed_bytes and message.placement.numel < self.messages[0].placement.numel / 2

    def nbytes(self, block: int, for_scaling: bool = False) -> int:
        """Return the size of a block's message. `for_scaling` omits what would not grow with the model."""
        if for_scaling:
            return self.messages[block].scalable_bytes
        return len(self._parts[block]) * self._itemsize if self._is_exact[block] else self.messages[block].nbytes

    def view(self, slot: Tensor, block: int) -> Tensor:
        """Return a block's message in the buffer `slot`. It keeps the dtype of the weights if it is not compressed."""
        if self._is_exact[block]:
            return slot[: max(1, len(self._parts[block]))]  # a network read needs at least one byte
        return slot.view(COMPRESSED)[: max(1, self.nbytes(block))]
