"""Collects the messages of small blocks on a CPU, so that `modulo` writes or merges several in one batch."""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from gosgd.gossip.compression.arrays import Array, as_array
from gosgd.gossip.compression.message_format import MessageFormat
from gosgd.gossip.compression.modulo import CPU_CHUNK_GROUPS, Block, BlockBatch, Draft, Modulo
from gosgd.gossip.weights.consensus_error import ConsensusErrorEstimator

_BATCH_GROUPS = 2 * CPU_CHUNK_GROUPS
"""With two blocks or more in a batch, each is then a single chunk."""


class _Buffer(NamedTuple):
    """Room for the compressed part of one block's message."""

    data: Tensor
    block: Block


class _WaitingMerge(NamedTuple):
    buffer: _Buffer
    weight: float
    estimator: ConsensusErrorEstimator | None


class ModuloBatches:
    """Writes messages ahead of their use, and merges them after their arrival."""

    def __init__(
        self, compressors: Mapping[int, Modulo], parameters: Sequence[Tensor], formats: Sequence[MessageFormat]
    ) -> None:
        self._compressors, self._parameters, self._formats = compressors, parameters, formats
        self.size = _BATCH_GROUPS // max(compressor.groups for compressor in compressors.values())
        self._outgoing = {block: self._new_buffer(block) for block in compressors} if self.size > 1 else {}
        self._incoming: dict[int, list[_Buffer]] = {block: [] for block in compressors}
        self._waiting: dict[int, list[_WaitingMerge]] = {}
        self._drafts: dict[int, tuple[Draft, float]] = {}  # with the widening that each was written for
        self._written: set[int] = set()
        self._expected_writes = 1

    def _new_buffer(self, block: int) -> _Buffer:
        data = torch.zeros(self._formats[block].nbytes, dtype=torch.uint8, device="cpu")
        message, _ = self._formats[block].split(data)
        weights = as_array(self._parameters[block])
        return _Buffer(data, Block(self._compressors[block], weights, tuple(map(as_array, message))))

    def begin_writes(self) -> None:
        """Note that the weights may have changed, and will not change between the next writes."""
        self._expected_writes = len(self._written) or self._expected_writes
        self._written.clear()
        self._drafts.clear()

    def write(self, block: int, message: Tensor) -> Array:
        """Fill the message, and return the approximate sum of squares of its weights."""
        compressor = self._compressors[block]
        if block not in self._drafts or self._drafts[block][1] != compressor.widening:
            self._draft_from(block)
        draft, _ = self._drafts.pop(block)
        compressor.mark_sent(draft)
        message.copy_(self._outgoing[block].data)
        self._written.add(block)
        return compressor.sum_of_squares()

    def _draft_from(self, first: int) -> None:
        """Expect as many writes as last time, in the order of the blocks."""
        count = min(self.size, self._expected_writes - len(self._written) - len(self._drafts))
        others = self._compressors.keys() - self._written - self._drafts.keys() - {first}
        blocks = [first, *sorted(others, key=lambda block: (block < first, block))][: max(1, count)]
        drafts = BlockBatch([self._outgoing[block].block for block in blocks]).encode()
        for block, draft in zip(blocks, drafts, strict=True):
            self._drafts[block] = draft, self._compressors[block].widening

    def merge_later(
        self, block: int, message: Tensor, weight: float, estimator: ConsensusErrorEstimator | None
    ) -> None:
        """Keep a copy of the message for `finish_merges`."""
        waiting, buffers = self._waiting.setdefault(block, []), self._incoming[block]
        if len(waiting) == len(buffers):
            buffers.append(self._new_buffer(block))
        buffer = buffers[len(waiting)]
        buffer.data.copy_(message)
        waiting.append(_WaitingMerge(buffer, weight, estimator))

    def finish_merges(self) -> Iterator[tuple[int, float]]:
        """Merge each block's messages in order. Yield each one's block and coefficient before that block's next."""
        while self._waiting:
            # Beginning with the longest queues needs the fewest batches.
            blocks = sorted(self._waiting, key=lambda block: -len(self._waiting[block]))[: self.size]
            buffers, weights, estimators = zip(*[self._waiting[block].pop(0) for block in blocks], strict=True)
            self._waiting = {block: merges for block, merges in self._waiting.items() if merges}
            BlockBatch([buffer.block for buffer in buffers]).merge(weights, estimators)
            yield from zip(blocks, weights, strict=True)
