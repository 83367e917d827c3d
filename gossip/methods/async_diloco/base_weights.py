"""The arithmetic of `async_diloco`: the base that all workers share, and the packets that move it.

A worker with weights w and base b makes a packet p from its progress in a block:

    d = w - b,   u = outer step of d,   p = compress(u),   w <- b

Every worker, the sender too, then adds share * p to b and to w. Nothing here communicates, or waits for a GPU.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from gosgd.gossip.methods.async_diloco.outer_step import OuterRule, OuterStep
from gosgd.gossip.methods.async_diloco.packets import Header, Matrix, base_dtype, split_into_blocks, split_large
from gosgd.gossip.methods.async_diloco.sign_compression import SignCompression, carried_share, pieces_of


class BaseWeights:
    """The base of one worker, on the device of its weights.

    Packets are tensors of bytes in host memory. On a GPU they, and the result of `copy_block`, are complete when the
    device has done the work that it has been given.

    Args:
        weights: the vector of the worker [D], which is changed in place. The base begins as a copy of it.
        parameters: number of its elements that are parameters, a multiple of 8. Buffers follow them.
        matrices: the hidden matrices among the parameters, in their order.

    Attributes:
        vector: the base [D].
        blocks: the parts of the vector that have packets of their own. They do not depend on the outer rule.
    """

    def __init__(self, weights: Tensor, parameters: int, matrices: Sequence[Matrix] = ()) -> None:
        self._weights = weights
        self._device = weights.device
        self.vector = weights.to(base_dtype(weights.dtype), copy=True)
        matrices = [*split_large(matrices, parameters)]
        self.blocks = split_into_blocks(parameters, len(weights) - parameters, matrices)
        self._outer_steps = [OuterStep(block.parameters, matrices, self._device) for block in self.blocks]
        self._compression = SignCompression(self._device)
        self._pieces = [[*pieces_of(block.parameter_count, self._device)] for block in self.blocks]
        self._final_packets = [0] * len(self.blocks)

    def _on_host(self, length: int, dtype: torch.dtype) -> Tensor:
        return torch.empty(length, dtype=dtype, device="cpu", pin_memory=self._device.type != "cpu")

    def _on_device(self, tensor: Tensor) -> Tensor:
        if self._device.type == "cpu":
            return tensor
        return tensor.pin_memory().to(self._device, non_blocking=True)  # a copy from pageable memory would wait

    # ---- packets

    def make_packet(self, number: int, header: Header, rule: OuterRule) -> Tensor:
        """Take the progress of a block out of the weights, and return the packet for it. Its sender must `add` it."""
        block = self.blocks[number]
        packet = self._on_host(block.packet_bytes(header.planes, self.vector.dtype), torch.uint8)
        header.write(packet)
        built = self._on_device(packet)
        body = block.body(built, header.planes, self.vector.dtype)
        body.buffers.copy_(self._weights[block.buffers])
        weights, base = self._weights[block.parameters], self.vector[block.parameters]
        # On a CPU, the first touch of a new block of memory takes about as long as its compression.
        update = weights.sub_(base) if weights.dtype == torch.float32 else _take_progress(weights, base)
        with self._outer_steps[number].applied_to(update, rule, carried_share(header.planes)):
            for piece in self._pieces[number]:
                for rotation, (scales, signs) in enumerate(zip(body.scales, body.signs, strict=True), header.rotation):
                    self._compression.compress(piece.values(update), rotation, piece.scales(scales), piece.signs(signs))
        if update is weights:
            weights.copy_(base)
        if built is not packet:
            packet.copy_(built, non_blocking=True)
        return packet

    def scales(self, number: int, packet: Tensor) -> Tensor:
        """Return the scales of a complete packet. They are not finite, or huge, if the weights had diverged."""
        return self.blocks[number].body(packet, Header.of(packet).planes, self.vector.dtype).scales.flatten()

    def add(self, number: int, packet: Tensor) -> None:
        """Add a complete packet of any worker to a block of the base and of the weights."""
        block = self.blocks[number]
        header = Header.of(packet)
        body = block.body(self._on_device(packet), header.planes, self.vector.dtype)
        weights, base = self._weights[block.parameters], self.vector[block.parameters]
        planes = [*enumerate(zip(body.scales.float() * header.share, body.signs, strict=True), header.rotation)]
        for piece in self._pieces[number]:
            for rotation, (scales, signs) in planes:
                values = self._compression.expand(rotation, piece.scales(scales), piece.signs(signs))
                _add_to_both(piece.values(weights), piece.values(base), values)
        if block.buffer_count:
            self._mix_buffers(number, body.buffers, header)

    def _mix_buffers(self, number: int, theirs: Tensor, header: Header) -> None:
        """Average buffers instead of adding their changes, which could make a variance negative."""
        part = self.blocks[number].buffers
        self._weights[part].lerp_(theirs.to(self._weights.dtype), header.share)
        if header.final:  # the mean of these does not depend on their order
            self._final_packets[number] += 1
            self.vector[part].lerp_(theirs, 1 / self._final_packets[number])
        elif not self._final_packets[number]:
            self.vector[part].lerp_(theirs, header.share)

    # ---- whole blocks

    def take_weights(self, number: int) -> None:
        """Make a block of the weights the base, and forget its residual and momentum."""
        for part in self.blocks[number]:
            self.vector[part].copy_(self._weights[part])
        self.forget_unsent(number)

    def reset_weights(self, number: int) -> None:
        """Give a block of the weights the values of the base, and forget its residual and momentum."""
        for part in self.blocks[number]:
            self._weights[part].copy_(self.vector[part])
        self.forget_unsent(number)

    def forget_unsent(self, number: int) -> None:
        """Set the residual and the momentum of a block to 0."""
        self._outer_steps[number].forget()

    def copy_block(self, number: int) -> Tensor:
        """Return a block of the base as bytes in host memory."""
        block = self.blocks[number]
        copy = self._on_host(block.parameter_count + block.buffer_count, self.vector.dtype)
        for values, part in zip(torch.split(copy, [block.parameter_count, block.buffer_count]), block, strict=True):
            values.copy_(self.vector[part], non_blocking=True)
        return copy.view(torch.uint8)

    def load_block(self, number: int, copy: Tensor) -> None:
        """Set a block of the base and of the weights to the result of another worker's `copy_block`."""
        block = self.blocks[number]
        received = self._on_device(copy).view(self.vector.dtype)
        for values, part in zip(torch.split(received, [block.parameter_count, block.buffer_count]), block, strict=True):
            self.vector[part].copy_(values)
        self.reset_weights(number)


def _take_progress(weights: Tensor, base: Tensor) -> Tensor:
    """Return w - b in float32, and set w to b. 16-bit weights are compared with the base as they can hold it."""
    progress = torch.sub(weights, base.to(weights.dtype), out=torch.empty_like(weights, dtype=torch.float32))
    weights.copy_(base)
    return progress


def _add_to_both(weights: Tensor, base: Tensor, values: Tensor) -> None:
    if weights.dtype == base.dtype:
        weights.add_(values)
        base.add_(values)
    else:  # otherwise what 16 bits round away would count as progress, and be sent back
        progress = _take_progress(weights, base)
        weights.copy_(base.add_(values)).add_(progress)
