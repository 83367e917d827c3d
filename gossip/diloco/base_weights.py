"""The arithmetic of `async_diloco`: the base that all workers share, and the packets that move it.

A worker with weights w, base b, momentum m and residual e makes a packet p from a block:

    d = w - b,   m <- mu m + d,   u = e + outer_lr (d + mu m),   p = compress(u),   e <- u - p,   w <- b

Every worker, the sender too, then adds share * p to b and to w. Nothing here communicates, or waits for a GPU.
"""

from __future__ import annotations

import torch
from torch import Tensor

from gosgd.gossip.diloco.packets import Header, base_dtype, split_into_blocks
from gosgd.gossip.diloco.sign_compression import SignCompression

STATE = torch.bfloat16
"""Dtype of residual and momentum. Their rounding errors are far smaller than those of the signs."""


class BaseWeights:
    """The base of one worker, on the device of its weights. Residual and momentum are in host memory.

    Packets are tensors of bytes in host memory. On a GPU they, and the result of `copy_block`, are complete when the
    device has done the work that it has been given.

    Args:
        weights: the vector of the worker [D], which is changed in place. The base begins as a copy of it.
        parameters: number of its elements that are parameters, a multiple of 8. Buffers follow them.

    Attributes:
        vector: the base [D].
        blocks: the parts of the vector that have packets of their own.
    """

    def __init__(self, weights: Tensor, parameters: int, outer_lr: float, outer_momentum: float) -> None:
        self._weights = weights
        self._outer_lr = outer_lr
        self._outer_momentum = outer_momentum
        self._device = weights.device
        self.vector = weights.to(base_dtype(weights.dtype), copy=True)
        self.blocks = split_into_blocks(parameters, len(weights) - parameters)
        longest = max(block.parameter_count for block in self.blocks)
        self._compression = SignCompression(self._device, longest)
        self._pieces = [self._compression.pieces(block.parameter_count) for block in self.blocks]
        largest = max(piece.values.stop - piece.values.start for pieces in self._pieces for piece in pieces)
        self._progress = torch.empty(largest, dtype=torch.float32, device=self._device)
        self._widened = torch.empty_like(self._progress)
        self._residual = self._on_host(parameters, STATE).zero_()
        self._momentum = self._on_host(parameters, STATE).zero_() if outer_momentum else None
        self._final_packets = [0] * len(self.blocks)

    def _on_host(self, length: int, dtype: torch.dtype) -> Tensor:
        return torch.empty(length, dtype=dtype, device="cpu", pin_memory=self._device.type != "cpu")

    def _on_device(self, tensor: Tensor) -> Tensor:
        if self._device.type == "cpu":
            return tensor
        return tensor.pin_memory().to(self._device, non_blocking=True)  # a copy from pageable memory would wait

    # ---- packets

    def make_packet(self, number: int, header: Header) -> Tensor:
        """Take the progress of a block out of the weights, and return the packet for it. Its sender must `add` it."""
        block = self.blocks[number]
        packet = self._on_host(block.packet_bytes(header.planes, self.vector.dtype), torch.uint8)
        header.write(packet)
        built = self._on_device(packet)
        body = block.body(built, header.planes, self.vector.dtype)
        body.buffers.copy_(self._weights[block.buffers])
        weights, base = self._weights[block.parameters], self.vector[block.parameters]
        kept_residual = self._residual[block.parameters]
        kept_momentum = None if self._momentum is None else self._momentum[block.parameters]
        residual = self._on_device(kept_residual)
        momentum = None if kept_momentum is None else self._on_device(kept_momentum)
        planes = [*zip(body.scales, body.signs, strict=True)]
        for piece in self._pieces[number]:
            update = self._take_progress(piece.of(weights), piece.of(base))
            widened = self._widened[: update.numel()].view(update.shape)
            if momentum is not None:
                stored = piece.of(momentum)
                stored.copy_(torch.add(update, widened.copy_(stored), alpha=self._outer_momentum, out=widened))
                update.add_(widened, alpha=self._outer_momentum)
            stored = piece.of(residual)
            torch.add(widened.copy_(stored), update, alpha=self._outer_lr, out=update)
            for scales, signs in planes:
                self._compression.compress(update, scales[piece.scales], signs[piece.signs])
            stored.copy_(update)
        for kept, computed in ((packet, built), (kept_residual, residual), (kept_momentum, momentum)):
            if kept is not None and computed is not None and computed is not kept:
                kept.copy_(computed, non_blocking=True)
        return packet

    def _take_progress(self, weights: Tensor, base: Tensor) -> Tensor:
        """Return w - b, and set w to b. 16-bit weights are compared with the base as they can hold it."""
        progress = self._progress[: weights.numel()].view(weights.shape)
        torch.sub(weights, base.to(weights.dtype), out=progress)
        weights.copy_(base)
        return progress

    def scales(self, number: int, packet: Tensor) -> Tensor:
        """Return the scales of a complete packet. They are not finite, or huge, if the weights had diverged."""
        return self.blocks[number].body(packet, Header.of(packet).planes, self.vector.dtype).scales.flatten()

    def add(self, number: int, packet: Tensor) -> None:
        """Add a complete packet of any worker to a block of the base and of the weights."""
        block = self.blocks[number]
        header = Header.of(packet)
        body = block.body(self._on_device(packet), header.planes, self.vector.dtype)
        all_weights, all_base = self._weights[block.parameters], self.vector[block.parameters]
        planes = [*zip(body.scales, body.signs, strict=True)]
        for piece in self._pieces[number]:
            weights, base = piece.of(all_weights), piece.of(all_base)
            for scales, signs in planes:
                values = self._compression.expand(piece, scales[piece.scales], signs[piece.signs])
                if weights.dtype == base.dtype:
                    weights.add_(values, alpha=header.share)
                    base.add_(values, alpha=header.share)
                else:  # otherwise what 16 bits round away would count as progress, and be sent back
                    progress = self._take_progress(weights, base)
                    weights.copy_(base.add_(values, alpha=header.share)).add_(progress)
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
        block = self.blocks[number]
        # A GPU may still be writing to them, so the zeros must pass through its stream.
        zeros = torch.zeros(block.parameter_count, dtype=STATE, device=self._device)
        for state in (self._residual, self._momentum):
            if state is not None:
                state[block.parameters].copy_(zeros, non_blocking=True)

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
