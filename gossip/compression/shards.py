"""Cuts a vector into shards that are compressed separately, for the synchronous methods."""

from collections.abc import Sequence
from itertools import accumulate, pairwise

import torch
from torch import Tensor

from gosgd.gossip.compression.base import Placement, Workspace
from gosgd.gossip.compression.int4 import GROUP_SIZE
from gosgd.gossip.compression.loading import Compression
from gosgd.gossip.compression.message_format import PackedTensors
from gosgd.utils.private_random import preserve_random_state

_MIN_SHARD_NUMEL = 2**17
"""A shard of this size still fits in a CPU's cache, and is large enough to hide the cost of a call."""
_MAX_SHARDS = 8
"""Shards limit the temporary memory, but each costs kernel launches. CUDA blocks the host at about 1,000 pending ones,
so a long queue behind a transfer would stall the training step."""


def shard_layout(numel: int, owners: int, chunks: int | None = None) -> list[list[slice]]:
    """Return chunks of one shard per owner. Shards hold whole quantization groups, so some may be empty."""
    chunks = chunks or max(1, min(numel // _MIN_SHARD_NUMEL, _MAX_SHARDS) // owners)
    groups, count = -(-numel // GROUP_SIZE), chunks * owners
    bounds = [min(numel, groups * index // count * GROUP_SIZE) for index in range(count + 1)]
    spans = [slice(start, stop) for start, stop in pairwise(bounds)]
    return [spans[first : first + owners] for first in range(0, count, owners)]


def shard_placement(span: slice, tensor_sizes: Sequence[int], dtype: torch.dtype) -> Placement:
    edges = [span.start, *(end for end in accumulate(tensor_sizes) if span.start < end < span.stop), span.stop]
    return Placement(0, tuple(stop - start for start, stop in pairwise(edges)), dtype)


def message_layout(compression: Compression, placement: Placement) -> PackedTensors:
    return PackedTensors(compression.sizer.message_spec(placement) if placement.numel else ())


class ShardCodec:
    """The compressor of the elements `span` of a vector. It encodes once per exchange, so it can keep state."""

    def __init__(
        self, compression: Compression, vector: Tensor, span: slice, tensor_sizes: Sequence[int], workspace: Workspace
    ) -> None:
        self.span = span
        placement = shard_placement(span, tensor_sizes, vector.dtype)
        self._layout = message_layout(compression, placement)
        self.nbytes = self._layout.nbytes
        with preserve_random_state():
            self.compressor = compression.create(vector)
        self.compressor.bind(vector[span], placement, workspace)
        self.compressor.start_synchronous(vector[span])

    def encode(self, values: Tensor, seed: str) -> Tensor:
        """Return the bytes of a message. The seed makes stochastic rounding the same in a resumed job."""
        message = values.new_empty(self.nbytes, dtype=torch.uint8)
        self.compressor.reseed(f"{seed} {self.span.start}")
        self.compressor.encode_into(values, self._layout.views(message))
        return message

    def decode(self, message: Tensor, like: Tensor) -> Tensor:
        return self.compressor.decode(self._layout.views(message), like)

    def decode_own(self, message: Tensor, values: Tensor) -> Tensor:
        return self.compressor.decode_own(self._layout.views(message), values)
