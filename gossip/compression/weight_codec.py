"""Writes and merges the compressed messages of a worker, with one compressor for each block of its weights."""

from collections.abc import Iterator, Sequence
from typing import Any

from torch import Tensor
from torch.utils._pytree import tree_map_only

from gosgd.gossip.compression.arrays import Array
from gosgd.gossip.compression.base import Tensors, Workspace
from gosgd.gossip.compression.modulo import Modulo
from gosgd.gossip.compression.modulo_batches import ModuloBatches
from gosgd.gossip.compression.wire_format import WireFormat
from gosgd.gossip.weights.consensus_error import ConsensusErrorEstimator
from gosgd.gossip.weights.vector_copies import lerp_or_copy


class WeightCodec:
    """Connects the `blocks` of the weights with their compressors.

    Attributes:
        parameters: the part of each block that is compressed.
        compressors: by block, for the blocks that have parameters.
    """

    def __init__(self, wire_format: WireFormat, blocks: Sequence[Tensor], workspace: Workspace) -> None:
        self.compression = wire_format.compression
        self.needs_own_weights = self.compression.sizer.needs_own_weights
        self._format = wire_format
        self.parameters = []
        self._buffers = []
        self.compressors = {}
        for block, (weights, message) in enumerate(zip(blocks, wire_format.messages, strict=True)):
            self.parameters.append(weights[: message.placement.numel])
            self._buffers.append(weights[message.placement.numel :])
            if message.placement.numel:
                self.compressors[block] = self.compression.create(weights)
                self.compressors[block].bind(self.parameters[block], message.placement, workspace)
        self._batches = self._create_batches()

    def _create_batches(self) -> ModuloBatches | None:
        compressors = {block: each for block, each in self.compressors.items() if type(each) is Modulo}
        if len(compressors) < 2 or not self.parameters[0].is_cpu:
            return None
        batches = ModuloBatches(compressors, self.parameters, self._format.messages)
        return batches if batches.size > 1 else None

    def begin_writes(self) -> None:
        """Promise that the weights stay unchanged between the next writes, up to the next call of this method."""
        if self._batches is not None:
            self._batches.begin_writes()

    def _write_buffers(self, block: int, message: Tensor) -> Tensors:
        """Copy the module buffers into the message, and return its part for the compressor."""
        compressed, buffers = self._format.messages[block].split(message)
        if buffers.numel():
            buffers.copy_(self._buffers[block])
        return compressed

    def write(self, block: int, message: Tensor) -> Array:
        """Write a message, and return the approximate sum of squares of its parameters."""
        if self._batches is not None and block in self.compressors:
            squares = self._batches.write(block, message)
            if self._buffers[block].numel():
                self._write_buffers(block, message)
            return squares
        compressed = self._write_buffers(block, message)
        if block not in self.compressors:
            return self.parameters[block].new_zeros(())
        return self.compressors[block].encode_and_measure(self.parameters[block], compressed)

    def merge(self, block: int, message: Tensor, weight: float, distances: ConsensusErrorEstimator | None) -> None:
        compressed, received = self._format.messages[block].split(message)
        if block in self.compressors:
            self.compressors[block].merge(compressed, self.parameters[block], weight, distances)
        elif distances is not None:
            distances.record(self.parameters[block].new_zeros(()))
        if received.numel():
            lerp_or_copy(self._buffers[block], received, weight)

    def can_merge_later(self, block: int) -> bool:
        return self._batches is not None and block in self.compressors and not self._buffers[block].numel()

    def merge_later(
        self, block: int, message: Tensor, weight: float, distances: ConsensusErrorEstimator | None
    ) -> None:
        """Like `merge`, but the weights change only in `finish_merges`. The message may be overwritten at once."""
        assert self._batches is not None
        self._batches.merge_later(block, message, weight, distances)

    def finish_merges(self) -> Iterator[tuple[int, float]]:
        """Perform the merges of `merge_later`, and yield the block and the coefficient after each."""
        if self._batches is not None:
            yield from self._batches.finish_merges()

    def state_dict(self) -> dict[str, Any]:
        """Return the states of the compressors, or {} if they have none."""
        states = {block: compressor.state_dict() for block, compressor in self.compressors.items()}
        return {"format": self._format.fingerprint, "blocks": states} if any(states.values()) else {}

    def load_state_dict(self, state: dict[str, Any]) -> bool:
        """Restore the compressors. Return False, and do nothing, if the state is for another format."""
        if state["format"] != self._format.fingerprint:
            return False
        device = self.parameters[0].device
        states = tree_map_only(Tensor, lambda tensor: tensor.to(device, copy=True), state["blocks"])
        for block, compressor in self.compressors.items():
            compressor.load_state_dict(states[block])
        return True
