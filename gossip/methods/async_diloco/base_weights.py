"""Tensor operations of `async_diloco`: creates compressed updates and applies them to the global weights (the base).

A worker with weights w and base b turns its pseudo-gradient d for a block into a packet p:

    d = w - b,   u = outer step of d,   p = compress(u),   w <- b

Each of the M workers, including the sender, adds p / M to b and w. This module never communicates or waits for a GPU.
"""

from collections.abc import Collection, Sequence

import torch
from torch import Tensor

from gosgd.gossip.compression.rotated_sign import SignCompression, retained_fraction, split_into_chunks
from gosgd.gossip.methods.async_diloco.outer_step import OuterRule, OuterStep
from gosgd.gossip.methods.async_diloco.packets import (
    Header,
    Matrix,
    base_dtype,
    split_into_blocks,
    split_large_matrices,
)


class BaseWeights:
    """One worker's replica of DiLoCo's global weights, on the model's device.

    Compressed updates (packets) are byte tensors in host memory. With a GPU, packets and `copy_block` results are
    filled asynchronously, and are valid only after the enqueued work completes.

    Args:
        weights: the flattened local model, shape [D], modified in place. The global weights start as a copy of it.
        parameters: number of parameter elements in `weights`, a multiple of 8. Module buffers follow them.
        matrices: locations of the hidden-layer weight matrices in `weights`, sorted by offset.
        untrained: as in `OuterStep`.

    Attributes:
        vector: the global weights, shape [D].
        blocks: the slices of `vector` that are sent separately. They do not depend on the outer optimizer's options.
    """

    def __init__(
        self, weights: Tensor, parameters: int, matrices: Sequence[Matrix] = (), untrained: Collection[slice] = ()
    ) -> None:
        self._weights = weights
        self._device = weights.device
        self.vector = weights.to(base_dtype(weights.dtype), copy=True)
        matrices = [*split_large_matrices(matrices, parameters)]
        self.blocks = split_into_blocks(parameters, len(weights) - parameters, matrices)
        self.outer_steps = [OuterStep(block.parameters, matrices, self._device, untrained) for block in self.blocks]
        self._compression = SignCompression(self._device)
        self._block_chunks = [[*split_into_chunks(block.parameter_count, self._device)] for block in self.blocks]
        self._final_packet_counts = [0] * len(self.blocks)

    def select(self, matrices: Sequence[Matrix]) -> None:
        """Replace the matrices of the outer optimizer. The blocks stay, because all workers must have the same."""
        parts = [*split_large_matrices(matrices, self.blocks[-1].parameters.stop)]
        for step in self.outer_steps:
            step.select(parts)

    def _empty_on_host(self, numel: int, dtype: torch.dtype) -> Tensor:
        return torch.empty(numel, dtype=dtype, device="cpu", pin_memory=self._device.type != "cpu")

    def _to_device(self, tensor: Tensor) -> Tensor:
        if self._device.type == "cpu":
            return tensor
        return tensor.pin_memory().to(self._device, non_blocking=True)  # a copy from pageable memory would block

    # ---- creating and applying compressed updates (packets)

    def make_packet(self, number: int, header: Header, rule: OuterRule) -> Tensor:
        """Return the compressed outer update of weight block `number`, and reset the block to the global weights.

        The update is not applied here: the sender, like every receiver, must pass it to `add`.
        """
        block = self.blocks[number]
        packet = self._empty_on_host(block.packet_bytes(header.planes, self.vector.dtype), torch.uint8)
        header.write(packet)
        device_packet = self._to_device(packet)
        body = block.body(device_packet, header.planes, self.vector.dtype)
        body.buffers.copy_(self._weights[block.buffers])
        weights, base = self._weights[block.parameters], self.vector[block.parameters]
        # Work in place if possible: on a CPU, page faults in a new buffer cost about as much as the compression.
        update = weights.sub_(base) if weights.dtype == torch.float32 else _extract_pseudo_gradient(weights, base)
        with self.outer_steps[number].applied_to(update, rule, retained_fraction(header.planes)):
            for chunk in self._block_chunks[number]:
                for rotation, (scales, signs) in enumerate(zip(body.scales, body.signs, strict=True), header.rotation):
                    self._compression.compress(chunk.values(update), rotation, chunk.scales(scales), chunk.signs(signs))
        if update is weights:
            weights.copy_(base)
        if device_packet is not packet:
            packet.copy_(device_packet, non_blocking=True)
        return packet

    def scales(self, number: int, packet: Tensor) -> Tensor:
        """Return a compressed update's quantization scales, which are huge or non-finite if training diverged."""
        return self.blocks[number].body(packet, Header.of(packet).planes, self.vector.dtype).scales.flatten()

    def add(self, number: int, packet: Tensor) -> None:
        """Apply a compressed update to one block of both the global and the local weights."""
        block = self.blocks[number]
        header = Header.of(packet)
        body = block.body(self._to_device(packet), header.planes, self.vector.dtype)
        weights, base = self._weights[block.parameters], self.vector[block.parameters]
        bit_planes = [*enumerate(zip(body.scales.float() * header.share, body.signs, strict=True), header.rotation)]
        for chunk in self._block_chunks[number]:
            for rotation, (scales, signs) in bit_planes:
                values = self._compression.expand(rotation, chunk.scales(scales), chunk.signs(signs))
                _add_to_weights_and_base(chunk.values(weights), chunk.values(base), values)
        if block.buffer_count:
            self._mix_buffers(number, body.buffers, header)

    def _mix_buffers(self, block_index: int, received_values: Tensor, header: Header) -> None:
        """Average module buffers instead of summing their deltas, which could make a batch-norm variance negative."""
        span = self.blocks[block_index].buffers
        self._weights[span].lerp_(received_values.to(self._weights.dtype), header.share)
        if header.final:  # average the workers' final buffers equally, whatever their arrival order
            self._final_packet_counts[block_index] += 1
            self.vector[span].lerp_(received_values, 1 / self._final_packet_counts[block_index])
        elif not self._final_packet_counts[block_index]:
            self.vector[span].lerp_(received_values, header.share)

    # ---- copying uncompressed weight blocks

    def copy_weights_to_base(self, number: int) -> None:
        """Copy a block of the local weights into the global weights, and reset its outer optimizer state."""
        for span in self.blocks[number]:
            self.vector[span].copy_(self._weights[span])
        self.reset_outer_state(number)

    def reset_weights(self, number: int) -> None:
        """Copy a block of the global weights into the local weights, and reset its outer optimizer state."""
        for span in self.blocks[number]:
            self._weights[span].copy_(self.vector[span])
        self.reset_outer_state(number)

    def reset_outer_state(self, number: int) -> None:
        self.outer_steps[number].reset_state()

    def copy_block(self, number: int) -> Tensor:
        """Return a block of the global weights as bytes in host memory."""
        block = self.blocks[number]
        host_copy = self._empty_on_host(block.parameter_count + block.buffer_count, self.vector.dtype)
        for values, span in zip(
            torch.split(host_copy, [block.parameter_count, block.buffer_count]), block, strict=True
        ):
            values.copy_(self.vector[span], non_blocking=True)
        return host_copy.view(torch.uint8)

    def load_block(self, number: int, copy: Tensor) -> None:
        """Load another worker's `copy_block` result into both the global and the local weights."""
        block = self.blocks[number]
        received_values = self._to_device(copy).view(self.vector.dtype)
        for values, span in zip(
            torch.split(received_values, [block.parameter_count, block.buffer_count]), block, strict=True
        ):
            self.vector[span].copy_(values)
        self.reset_weights(number)


def _extract_pseudo_gradient(weights: Tensor, base: Tensor) -> Tensor:
    """Return local minus global weights (rounded to the local dtype) in float32, then set local to global."""
    delta = torch.sub(weights, base.to(weights.dtype), out=torch.empty_like(weights, dtype=torch.float32))
    weights.copy_(base)
    return delta


def _add_to_weights_and_base(weights: Tensor, base: Tensor, values: Tensor) -> None:
    if weights.dtype == base.dtype:
        weights.add_(values)
        base.add_(values)
    else:  # adding directly to 16-bit weights would round, and the error would later be sent as training progress
        delta = _extract_pseudo_gradient(weights, base)
        weights.copy_(base.add_(values)).add_(delta)
