"""Unbiased stochastic int8 quantization of weights, and merging of quantized messages.

A group of weights w has the scale s = max |w| / 126, and w is sent as floor(w / s + u) with u uniform in [0, 1).
No operation synchronizes the device or draws from torch's global random generator.
"""

import random
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import torch
from torch import Tensor

from gosgd.gossip.compression.base import Placement, RoundingCompressor, Tensors, TensorSpec, Workspace
from gosgd.gossip.weights.consensus_error import ConsensusErrorEstimator
from gosgd.gossip.weights.vector_copies import conversion_chunk_size, sum_of_squares

QUANT_GROUP_SIZE = 64
"""Number of weights that share one quantization scale."""
QUANT_MAX = 126
"""Largest quantized magnitude. With 127, rounding error could overflow int8, and clamping would cost an extra pass."""
NOISE_PERIOD = 1 << 16
_SAME_WIDTH_INT = {torch.float32: torch.int32, torch.float64: torch.int64}


class Int8(RoundingCompressor):
    """Rounds stochastically to 8 bits, with one scale for 64 values."""

    memory_passes = 4

    def message_spec(self, placement: Placement) -> tuple[TensorSpec, ...]:
        return _layout_of(placement).specs

    def scalable_bytes(self, placement: Placement) -> int:
        return round(placement.numel * bytes_per_parameter(placement.dtype))

    def bind(self, vector: Tensor, placement: Placement, workspace: Workspace) -> None:
        super().bind(vector, placement, workspace)
        self._layout = _layout_of(placement)
        self._quantizer = workspace.shared(Int8Quantizer)

    def reseed(self, seed: str) -> None:
        self._quantizer.reseed(seed)

    def encode_into(self, vector: Tensor, message: Tensors) -> None:
        head, groups, tail = self._layout.split_block(vector)
        sections = Int8Message(*message)
        if self._layout.groups:
            self._quantizer.round(groups, sections.values, sections.scales)
        if self._layout.head:
            sections.head.copy_(head)
        if self._layout.tail:
            sections.tail.copy_(tail)

    def encode_and_measure(self, vector: Tensor, message: Tensors) -> Tensor:
        self.encode_into(vector, message)
        _, scales, head, tail = message
        return self._quantizer.sum_of_squares_lower_bound(scales) + sum_of_squares(head) + sum_of_squares(tail)

    def merge(
        self, message: Tensors, vector: Tensor, weight: float, distances: ConsensusErrorEstimator | None = None
    ) -> None:
        head, groups, tail = self._layout.split_block(vector)
        sections = Int8Message(*message)
        if distances is not None:
            distances.observe(groups.flatten(), sections.values.flatten(), sections.scales)
        self._quantizer.merge(groups, sections.values, sections.scales, weight)
        if self._layout.head:
            head.lerp_(sections.head, weight)
        if self._layout.tail:
            tail.lerp_(sections.tail, weight)

    def decode(self, message: Tensors, like: Tensor) -> Tensor:
        values, scales, head, tail = message
        return torch.cat([head, (values * scales).flatten().to(like.dtype), tail])

    def squared_error(self, rows: Tensor) -> Tensor:
        scales = rows.abs().amax(1).float() / QUANT_MAX
        return scales.square().sum() * (QUANT_GROUP_SIZE / 6)


def _layout_of(placement: Placement) -> Int8Layout:
    end = placement.start + placement.numel
    return Int8Layout.of(range(placement.start, end), end, placement.dtype)


def bytes_per_parameter(dtype: torch.dtype) -> float:
    """Return the size of a quantized weight, including its part of the group's scale."""
    return Int8Layout(dtype, head=0, groups=1, tail=0).nbytes / QUANT_GROUP_SIZE


class Int8Message(NamedTuple):
    """Views of the sections of an int8 message, in memory order.

    Attributes:
        values: quantized weights, shape [groups, group size]. Multiply by `scales` to dequantize.
        scales: one scale per group, shape [groups, 1].
        head: unquantized elements before the first group.
        tail: unquantized elements after the last group.
    """

    values: Tensor
    scales: Tensor
    head: Tensor
    tail: Tensor


@dataclass(frozen=True)
class Int8Layout:
    """Describes which elements of a slice of the flat weights are sent as int8, and their position in the message."""

    dtype: torch.dtype
    head: int  # number of unquantized elements before the first quantization group
    groups: int  # number of quantization groups
    tail: int  # number of unquantized elements after the last quantization group

    @classmethod
    def of(cls, part: range, parameter_size: int, dtype: torch.dtype) -> Int8Layout:
        """Return the layout for the range `part` of a vector whose first `parameter_size` elements are parameters.

        Quantization groups (elements that share a scale) are aligned to the start of the whole vector. If tensor sizes
        are multiples of `QUANT_GROUP_SIZE`, no group then spans two tensors, whose magnitudes may be very different.
        """
        head_numel = min(-part.start % QUANT_GROUP_SIZE, len(part))
        num_groups = max(0, min(part.stop, parameter_size) - part.start - head_numel) // QUANT_GROUP_SIZE
        return cls(dtype, head_numel, num_groups, len(part) - head_numel - num_groups * QUANT_GROUP_SIZE)

    @property
    def scale_dtype(self) -> torch.dtype:
        """The dtype of the scales and of the quantization arithmetic."""
        return torch.promote_types(self.dtype, torch.float32)

    @property
    def nbytes(self) -> int:
        """Message size in bytes, which never exceeds the size of the unquantized block."""
        return sum(spec.nbytes for spec in self.specs)

    @property
    def specs(self) -> tuple[TensorSpec, ...]:
        return (
            TensorSpec((self.groups, QUANT_GROUP_SIZE), torch.int8),
            TensorSpec((self.groups, 1), self.scale_dtype),
            TensorSpec((self.head,), self.dtype),
            TensorSpec((self.tail,), self.dtype),
        )

    def split_block(self, block: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Split a weight block into views: unquantized head, quantization groups (one per row), unquantized tail."""
        head, groups, tail = block.split_with_sizes([self.head, self.groups * QUANT_GROUP_SIZE, self.tail])
        return head, groups.view(self.groups, QUANT_GROUP_SIZE), tail


class Int8Quantizer:
    """Group-wise int8 quantizer. It works in chunks, which on a CPU stay in the cache.

    Args:
        vector: determines the device, the dtype and the maximum input length.
        seed: seed for stochastic rounding, which must differ between workers.
    """

    def __init__(self, vector: Tensor, seed: int | str) -> None:
        self._device = vector.device
        self._dtype = torch.promote_types(vector.dtype, torch.float32)
        self._groups = max(1, conversion_chunk_size(vector) // QUANT_GROUP_SIZE)
        self._generator = random.Random(seed)

    @cached_property
    def _scratch(self) -> Tensor:
        return torch.empty(self._groups, QUANT_GROUP_SIZE, dtype=self._dtype, device=self._device)

    @cached_property
    def _noise_table(self) -> Tensor:
        """Precomputed noise table: a shuffled uniform grid on (0, 1), tiled.

        Drawing fresh random numbers would dominate the run time. The table is read at a random offset, so every weight
        is equally likely to get each value, and quantization stays unbiased.
        """
        generator = torch.Generator().manual_seed(self._generator.getrandbits(63))
        permutation = torch.randperm(NOISE_PERIOD, generator=generator, dtype=self._dtype, device="cpu")
        num_repeats = 1 + -(-self._groups * QUANT_GROUP_SIZE // NOISE_PERIOD)
        return permutation.add_(0.5).div_(NOISE_PERIOD).to(self._device, non_blocking=True).repeat(num_repeats)

    def reseed(self, seed: str) -> None:
        _ = self._noise_table  # build it from the initial seed, whichever message comes first
        self._generator.seed(seed)

    def sample_noise(self, groups: int) -> Tensor:
        return self._noise_table.as_strided(
            (groups, QUANT_GROUP_SIZE), (QUANT_GROUP_SIZE, 1), self._generator.randrange(NOISE_PERIOD)
        )

    def round(self, weights: Tensor, values: Tensor, scales: Tensor) -> None:
        """Quantize `weights` [groups, group size] into `values` of the same shape and `scales` [groups, 1].

        A non-finite weight makes its group's scale non-finite, so the receiver can detect the divergence.
        """
        int_dtype = _SAME_WIDTH_INT[self._dtype]
        smallest_scale = torch.finfo(self._dtype).tiny  # avoids dividing an all-zero group by zero
        for chunk, chunk_values, chunk_scales, scratch in self._chunks(weights, values, scales):
            if chunk.dtype == scratch.dtype:
                torch.abs(chunk, out=scratch)
            else:
                scratch.copy_(chunk).abs_()
            # Non-negative floats sort like their bit patterns, and an integer max is faster.
            torch.amax(scratch.view(int_dtype), dim=1, keepdim=True, out=chunk_scales.view(int_dtype))
            chunk_scales.div_(QUANT_MAX).clamp_(min=smallest_scale)
            upcast = chunk if chunk.dtype == scratch.dtype else scratch.copy_(chunk)
            torch.addcdiv(self.sample_noise(len(chunk)), upcast, chunk_scales, out=scratch)
            chunk_values.copy_(scratch.floor_())

    @staticmethod
    def sum_of_squares_lower_bound(scales: Tensor) -> Tensor:
        """Return a lower bound on the weights' sum of squares, using only each group's largest weight.

        The bound is at least 1/64 of the true sum, and is finite only if all weights are finite.
        """
        flat = scales.view(-1)
        return torch.dot(flat, flat) * QUANT_MAX**2

    def merge(self, weights: Tensor, values: Tensor, scales: Tensor, weight: float) -> None:
        """Dequantize and merge in place: weights <- (1 - weight) * weights + weight * values * scales."""
        for chunk, chunk_values, chunk_scales, scratch in self._chunks(weights, values, scales):
            dequantized = scratch.copy_(chunk_values).mul_(chunk_scales)
            if chunk.dtype == dequantized.dtype:
                chunk.lerp_(dequantized, weight)
            else:  # mix 16-bit weights in float32, so that they are rounded only once
                chunk.copy_(dequantized.mul_(weight).add_(chunk, alpha=1 - weight))

    def _chunks(self, weights: Tensor, values: Tensor, scales: Tensor) -> Iterator[tuple[Tensor, ...]]:
        """Yield matching chunks of the three tensors, plus a scratch buffer shaped like the weight chunk."""
        groups = self._groups
        tensors = weights, values, scales
        is_small = weights.shape[0] <= groups
        for chunks in [tensors] if is_small else zip(*(torch.split(each, groups) for each in tensors), strict=True):
            length = chunks[0].shape[0]
            yield *chunks, self._scratch if length == groups else self._scratch[:length]
