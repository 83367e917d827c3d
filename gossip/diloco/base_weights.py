"""The arithmetic of `async_diloco`: the base that all workers share, and the packets that move it.

A worker with weights w, base b, momentum m and residual e makes a packet p from a block:

    d = w - b,   m <- mu m + d,   u = e + outer_lr (d + mu m),   p = compress(u),   e <- gamma (u - p),   w <- b

Every worker, the sender too, then adds share * p to b and to w. Nothing here communicates, or waits for a GPU.
"""

from __future__ import annotations

import torch
from torch import Tensor

from gosgd.configs.support.compile_with_fallback import PAYS_OFF, CompiledWithFallback
from gosgd.gossip.diloco.packets import Header, base_dtype, split_into_blocks
from gosgd.gossip.diloco.sign_compression import GROUP, SignCompression, fused_add, spans_of

STATE = torch.bfloat16
"""Dtype of residual and momentum. Their rounding errors are far smaller than those of the signs."""


class BaseWeights:
    """The base of one worker, on the device of its weights. Residual and momentum are in host memory.

    Packets are tensors of bytes in host memory. On a GPU they, and the result of `copy_block`, are complete when the
    device has done the work that it has been given.

    Args:
        weights: the vector of the worker [D], which is changed in place. The base begins as a copy of it.
        parameters: number of its elements that are parameters, a multiple of 8. Buffers follow them.
        outer_momentum, error_feedback: mu and gamma.

    Attributes:
        vector: the base [D].
        blocks: the parts of the vector that have packets of their own.
    """

    def __init__(
        self, weights: Tensor, parameters: int, outer_lr: float, outer_momentum: float, error_feedback: float = 1.0
    ) -> None:
        self._weights = weights
        self._outer_lr = outer_lr
        self._outer_momentum = outer_momentum
        self._error_feedback = error_feedback
        self._device = weights.device
        self.vector = weights.to(base_dtype(weights.dtype), copy=True)
        self.blocks = split_into_blocks(parameters, len(weights) - parameters)
        longest = max(block.parameter_count for block in self.blocks)
        self._compression = SignCompression(self._device, longest)
        self._spans = [spans_of(block.parameter_count) for block in self.blocks]
        self._add_stripes = CompiledWithFallback(fused_add, self._add_in_pieces, after=PAYS_OFF)
        self._progress = torch.empty(self._compression.piece_size, dtype=torch.float32, device=self._device)
        self._widened = torch.empty_like(self._progress)
        # The residual, and the momentum if there is any.
        self._unsent = [self._on_host(parameters, STATE).zero_() for _ in range(2 if outer_momentum else 1)]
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
        kept = [state[block.parameters] for state in self._unsent]
        unsent = [*map(self._on_device, kept)]
        vectors = self._weights[block.parameters], self.vector[block.parameters], *unsent
        for span in self._spans[number]:
            planes = [
                self._compression.pieces(span.scales(scales), span.signs(signs))
                for scales, signs in zip(body.scales, body.signs, strict=True)
            ]
            for weights, base, residual, *momentum in self._compression.pieces(*map(span.values, vectors)):
                update = self._take_update(weights, base, residual, *momentum)
                for plane in planes:
                    self._compression.compress(update, *next(plane))
                residual.copy_(update if self._error_feedback == 1 else update.mul_(self._error_feedback))
        if built is not packet:
            for on_host, on_device in zip((packet, *kept), (built, *unsent), strict=True):
                on_host.copy_(on_device, non_blocking=True)
        return packet

    def _take_update(self, weights: Tensor, base: Tensor, residual: Tensor, momentum: Tensor | None = None) -> Tensor:
        """Return u for a piece, and update w and m."""
        update = self._take_progress(weights, base)
        widened = self._widened[: update.numel()].view(update.shape)
        if momentum is not None:
            momentum.copy_(torch.add(update, widened.copy_(momentum), alpha=self._outer_momentum, out=widened))
            update.add_(widened, alpha=self._outer_momentum)
        return torch.add(widened.copy_(residual), update, alpha=self._outer_lr, out=update)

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
        weights, base = self._weights[block.parameters], self.vector[block.parameters]
        for scales, signs in zip(body.scales.float() * header.share, body.signs, strict=True):
            for span in self._spans[number]:
                add = self._add_stripes if span.group == GROUP and weights.dtype == base.dtype else self._add_in_pieces
                add(span.values(weights), span.values(base), span.scales(scales), span.signs(signs))
        if block.buffer_count:
            self._mix_buffers(number, body.buffers, header)

    def _add_in_pieces(self, *tensors: Tensor) -> None:
        """Do what `fused_add` does, with the same result, in several passes over each piece."""
        for weights, base, scales, signs in self._compression.pieces(*tensors):
            values = self._compression.expand(scales, signs)
            if weights.dtype == base.dtype:
                weights.add_(values)
                base.add_(values)
            else:  # otherwise what 16 bits round away would count as progress, and be sent back
                progress = self._take_progress(weights, base)
                weights.copy_(base.add_(values)).add_(progress)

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
        for state in self._unsent:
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
