"""Copies the model's weights into outgoing messages, and averages received weights into the model."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cached_property, partial

import torch
from torch import Event, Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from gosgd.gossip.communication.queue.copy_backends import CopyBackend, backend_for, conversion_chunk_size
from gosgd.gossip.communication.queue.device_timer import DeviceTimer, Operation
from gosgd.gossip.communication.queue.int8_rounding import Int8Quantizer
from gosgd.gossip.weights.consensus_error import ConsensusErrorEstimator
from gosgd.gossip.weights.divergence import AsyncRms, has_fast_dot
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.int8_format import Int8Layout
from gosgd.gossip.weights.optimizer_hooks import register_eager_pre_hook
from gosgd.utils.compile_with_fallback import COMPILE_BREAK_EVEN_NUMEL, CompiledWithFallback

_ESTIMATE_INTERVAL_STEPS = 10
"""Steps between estimates of how far the workers' weights differ. An estimate doubles a small model's merge time."""
_MIN_COMPILE_NUMEL = 1 << 22
"""Smaller tensors are copied eagerly, because `torch.compile`'s call overhead would outweigh the gain from fusion."""
_ROW_LENGTH = 1024
"""Weights are summed and then copied in rows of this length, so that the second read hits the L1 cache."""
_FLOAT16_MAX = torch.finfo(torch.float16).max


def _copy_and_sum_squares(weights: Tensor, slot: Tensor) -> Tensor:
    """Copy weights, and return the sum of their squares."""
    slot.copy_(weights)
    return torch.dot(weights.flatten(), weights.flatten())


def _fused_copy_and_square(weights: Tensor, slot: Tensor) -> Tensor:
    """Copy 2-D weights and return each row's sum of squares. When compiled, this takes a single pass."""
    torch._check(weights.shape[1] == _ROW_LENGTH)  # type: ignore[no-untyped-call]
    square_sum = weights.square().sum(1, keepdim=True)
    # A fake dependency on the sum makes Inductor fuse both loops. It alters only rows with NaN, which are never sent.
    slot.copy_(torch.where(square_sum.isnan(), square_sum, weights))
    return square_sum


class WeightCopier:
    """Copies the model's weights into message buffers (slots), and averages received messages into the model.

    Args:
        seed: seeds stochastic quantization and the sampling of weights to estimate the distance between workers.
        backend: defaults to the copy backend for the weights' device.
        parts: slices of the flat weights (blocks) that are sent as separate messages. Defaults to a single block.
        worker: worker id that is mixed into the seed, so that quantization noise is independent across workers.
        compile_after: number of elements to process eagerly before switching to `torch.compile`.

    Attributes:
        timer: if set, times the writes and merges.
        can_measure_magnitude: whether `write_and_measure` is supported, which requires weights on the CPU.
    """

    def __init__(
        self,
        flat: FlatParameters,
        seed: int,
        backend: CopyBackend | None = None,
        parts: Sequence[slice] = (slice(0, None),),
        worker: tuple[int, ...] = (),
        compile_after: int = COMPILE_BREAK_EVEN_NUMEL,
    ) -> None:
        self._blocks = [flat.vector[span] for span in parts]
        self._parameters = [min(max(0, flat.parameter_size - span.start), len(flat.vector[span])) for span in parts]
        self.backend = backend_for(flat.vector) if backend is None else backend
        self.timer: DeviceTimer | None = None
        indices = range(len(flat.vector))
        self._int8_layouts = [Int8Layout.of(indices[span], flat.parameter_size, flat.vector.dtype) for span in parts]
        self._quantizer = Int8Quantizer(self._blocks[0], repr(("rounding", seed, *worker)), compile_after)
        self._copy_rows = CompiledWithFallback(
            _fused_copy_and_square, _copy_and_sum_squares, _MIN_COMPILE_NUMEL, compile_after
        )
        self.can_measure_magnitude = has_fast_dot(flat.vector) and not self.backend.asynchronous
        self._overlap_enabled = False
        self._blocks_being_copied: set[int] = set()
        self._error_estimates = [ConsensusErrorEstimator(seed=seed) for _ in parts]
        self._next_estimate_step = [0] * len(parts)
        self._staleness_sum = self._staleness_max = self._merge_count = 0

    def overlap(self, optimizer: Optimizer) -> RemovableHandle:
        """Let weight copies overlap with computation until the next optimizer step. Returns the hook's handle."""
        self._overlap_enabled = True
        return register_eager_pre_hook(optimizer, lambda *_: self._wait_for_weight_copies())

    def _wait_for_weight_copies(self) -> None:
        """Make later GPU work wait for all pending weight copies."""
        self.backend.protect_snapshot()
        self._blocks_being_copied.clear()

    def write(self, slot: Tensor, block: int = 0) -> Event | None:
        """Copy a block of weights into the message buffer `slot`. Returns the GPU event, or None if already done."""
        if self.timer is None:
            return self._write(slot, block)
        return self.timer.run(Operation.WRITE, partial(self._write, slot, block))

    def _write(self, slot: Tensor, block: int) -> Event | None:
        if slot.dtype == torch.int8:
            return self.backend.compute_into(slot, partial(self._quantize, block))
        weights = self._blocks[block]
        event = self.backend.snapshot(slot[: len(weights)], weights, self._parameters[block])
        self._blocks_being_copied.add(block)
        if not self._overlap_enabled:
            self._wait_for_weight_copies()
        return event

    def write_and_measure(self, slot: Tensor, block: int = 0) -> AsyncRms:
        """Copy a block of weights into the buffer `slot`, and return its parameters' RMS (a lower bound for int8)."""
        weights, param_count = self._blocks[block], self._parameters[block]
        if slot.dtype == torch.int8:
            self._quantize(block, slot)
            layout = self._int8_layouts[block]
            head, tail = weights[: min(layout.head, param_count)], weights[len(weights) - layout.tail : param_count]
            square_sum = (
                self._quantizer.sum_of_squares_lower_bound(layout.split_message(slot).scales)
                + head.dot(head)
                + tail.dot(tail)
            )
        else:
            aligned_end = param_count - param_count % _ROW_LENGTH
            remainder = weights[aligned_end:param_count]
            square_sum = self._copy_rows(
                weights[:aligned_end].view(-1, _ROW_LENGTH), slot[:aligned_end].view(-1, _ROW_LENGTH)
            ).sum() + remainder.dot(remainder)
            slot[aligned_end : len(weights)].copy_(weights[aligned_end:])
        return AsyncRms(weights[:param_count], None, square_sum)

    def _quantize(self, block: int, slot: Tensor) -> None:
        layout = self._int8_layouts[block]
        head, groups, tail = layout.split_block(self._blocks[block])
        message = layout.split_message(slot)
        self._quantizer.round(groups, message.values, message.scales)
        message.head.copy_(head)
        message.tail.copy_(tail)

    def merge(self, slot: Tensor, weight: float, steps: int, block: int = 0, overwrite: bool = False) -> Event | None:
        """Average the received weights in `slot` into the local weights w: w <- (1 - weight) * w + weight * slot.

        Args:
            weight: mixing coefficient in (0, 1].
            steps: the current local step.
            overwrite: replace w with the message instead, for callers that saved w and do their own merge.

        Returns:
            The completion event, or None if the merge has already completed.
        """
        if block in self._blocks_being_copied:  # pending copies of other blocks do not conflict with this merge
            self._wait_for_weight_copies()
        if self.timer is None:
            return self._merge(slot, weight, steps, block, overwrite)
        return self.timer.run(Operation.MERGE, partial(self._merge, slot, weight, steps, block, overwrite))

    def _merge(self, slot: Tensor, weight: float, steps: int, block: int, overwrite: bool) -> Event | None:
        estimate_error = weight != 1.0 and steps >= self._next_estimate_step[block]
        if estimate_error:
            self._next_estimate_step[block] = steps + _ESTIMATE_INTERVAL_STEPS
        if overwrite:
            weight = 1.0
        message = self.backend.fetch(slot)
        if message.dtype == torch.int8:
            self._merge_int8(message, weight, block, estimate_error)
        else:
            self._merge_floats(message, weight, block, estimate_error)
        return self.backend.record()

    def _merge_int8(self, slot: Tensor, weight: float, block: int, estimate_error: bool) -> None:
        layout = self._int8_layouts[block]
        head, groups, tail = layout.split_block(self._blocks[block])
        message = layout.split_message(slot)
        if estimate_error:
            self._error_estimates[block].observe(groups.flatten(), message.values.flatten(), message.scales)
        self._quantizer.merge(groups, message.values, message.scales, weight)
        head.lerp_(message.head, weight)
        tail.lerp_(message.tail, weight)

    def _merge_floats(self, slot: Tensor, weight: float, block: int, estimate_error: bool) -> None:
        vector, param_count = self._blocks[block], self._parameters[block]
        received = slot[: len(vector)]
        if estimate_error:
            self._error_estimates[block].observe(vector[:param_count], received[:param_count])
        if received.dtype == vector.dtype:
            _lerp_or_copy(vector, received, weight)
            return
        for local_values, quantized in self._chunks(vector[:param_count], received[:param_count]):
            _lerp_or_copy(local_values, self._upcast(quantized), weight)
        for local_values, quantized in self._chunks(vector[param_count:], received[param_count:]):
            # Keep local module buffers that match the message up to rounding, so that constant buffers stay exact.
            is_unchanged = (local_values.to(quantized.dtype) == quantized) & quantized.isfinite()
            _lerp_or_copy(local_values, torch.where(is_unchanged, local_values, self._upcast(quantized)), weight)

    @cached_property
    def _scratch(self) -> Tensor:
        return self._blocks[0].new_empty(conversion_chunk_size(self._blocks[0]))

    def _chunks(self, vector: Tensor, received: Tensor) -> Iterable[tuple[Tensor, Tensor]]:
        """Split both vectors into matching chunks that fit in the scratch buffer."""
        chunk_size = len(self._scratch)
        return (
            zip(torch.split(vector, chunk_size), torch.split(received, chunk_size), strict=True) if len(vector) else ()
        )

    def _upcast(self, chunk: Tensor) -> Tensor:
        """Upcast a chunk of a 16-bit message to the weights' dtype. The result is valid until the next call.

        Values that overflow float16, such as BatchNorm variances, arrive as infinities and would never average out, so
        they are clamped to the float16 range.
        """
        upcast = self._scratch[: chunk.shape[0]].copy_(chunk)
        return upcast.clamp_(-_FLOAT16_MAX, _FLOAT16_MAX) if chunk.dtype == torch.float16 else upcast

    def consensus_error(self, workers: int) -> float | None:
        """Estimate the summed squared distance of the workers from their mean; None until all blocks are sampled."""
        errors = [estimate.error(workers) for estimate in self._error_estimates]
        return None if None in errors else sum(error for error in errors if error is not None)

    def message_distance(self) -> float | None:
        """Moving average of the squared distance between a message and the weights that it was merged into."""
        pairwise_error = self.consensus_error(2)
        return None if pairwise_error is None else 2 * pairwise_error

    def record_staleness(self, steps: int) -> None:
        """Record that a message was merged `steps` after it was sent."""
        self._staleness_sum += max(0, steps)
        self._staleness_max = max(self._staleness_max, steps)
        self._merge_count += 1

    def staleness(self) -> tuple[float | None, int | None]:
        """Return the mean and maximum message staleness in steps since the last call, and reset the statistics."""
        stats = (self._staleness_sum / self._merge_count, self._staleness_max) if self._merge_count else (None, None)
        self._staleness_sum = self._staleness_max = self._merge_count = 0
        return stats


def _lerp_or_copy(local_values: Tensor, received: Tensor, weight: float) -> None:
    """Interpolate towards the received values in place. A weight of 1 copies, which also overwrites NaN and inf."""
    if weight == 1.0:
        local_values.copy_(received)
    else:
        local_values.lerp_(received, weight)
