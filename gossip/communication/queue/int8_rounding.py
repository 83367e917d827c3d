"""Unbiased stochastic int8 quantization of weights, and merging of quantized messages.

A group of weights w has the scale s = max |w| / 126, and w is sent as floor(w / s + u) with u uniform in [0, 1).
No operation synchronizes the device or draws from torch's global random generator.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from functools import cached_property

import torch
from torch import Tensor

from gosgd.gossip.communication.queue.copy_backends import conversion_chunk_size
from gosgd.gossip.weights.int8_format import QUANT_GROUP_SIZE
from gosgd.utils.compile_with_fallback import COMPILE_BREAK_EVEN_NUMEL, CompiledWithFallback

_QUANT_MAX = 126
"""Largest quantized magnitude. With 127, rounding error could overflow int8, and clamping would cost an extra pass."""
_NOISE_PERIOD = 1 << 16
_NOISE_GROUPS = 32
"""Rounding noise repeats after this many quantization groups in the compiled kernel, to fit in the CPU's L1 cache."""
_SMALL = 1 << 21
"""Below this many elements, a compiled function's call overhead cancels out its speed-up."""
_SAME_WIDTH_INT = {torch.float32: torch.int32, torch.float64: torch.int64}


def _fused_quantize(weights: Tensor, values: Tensor, noise: Tensor) -> Tensor:
    """Quantize `weights` into `values`, in a single pass when compiled. `noise` has shape [_NOISE_GROUPS, group size].

    The scales are returned, because `torch.compile` cannot mutate views of one tensor that have different dtypes.
    """
    # Static sizes let the compiler unroll the inner loops and index the noise without a division.
    torch._check(weights.shape[1] == QUANT_GROUP_SIZE)  # type: ignore[no-untyped-call]
    torch._check(noise.shape[0] == _NOISE_GROUPS)  # type: ignore[no-untyped-call]
    upcast = weights.to(noise.dtype)
    # `tiny` avoids dividing an all-zero group by zero. Adding it after `amax` would compile to a separate loop.
    scales = (upcast.abs() * (1 / _QUANT_MAX) + torch.finfo(noise.dtype).tiny).amax(1, keepdim=True)
    tiled_noise = noise[torch.arange(weights.shape[0], device=noise.device) % _NOISE_GROUPS]
    values.copy_((upcast / scales + tiled_noise).floor().to(torch.int32))  # casting via int32 is faster on CPUs
    return scales


def _fused_merge(weights: Tensor, values: Tensor, scales: Tensor, weight: float) -> None:
    """Dequantize a message and merge it into `weights`, in a single pass when compiled."""
    torch._check(weights.shape[1] == QUANT_GROUP_SIZE)  # type: ignore[no-untyped-call]
    upcast_weights = weights.to(scales.dtype)
    weights.copy_(upcast_weights + weight * (values * scales - upcast_weights))


class Int8Quantizer:
    """Group-wise int8 quantizer. Runs eagerly in chunks at first, and uses fused kernels once compiling pays off.

    Args:
        vector: determines the device, the dtype and the maximum input length.
        seed: seed for stochastic rounding, which must differ between workers.
        compile_after: number of elements to process eagerly before switching to `torch.compile`.
    """

    def __init__(self, vector: Tensor, seed: int | str, compile_after: int = COMPILE_BREAK_EVEN_NUMEL) -> None:
        self._device = vector.device
        self._dtype = torch.promote_types(vector.dtype, torch.float32)
        self._groups = max(1, conversion_chunk_size(vector) // QUANT_GROUP_SIZE)
        self._generator = random.Random(seed)
        self._quantize = CompiledWithFallback(_fused_quantize, self._quantize_in_chunks, _SMALL, compile_after)
        self._merge = CompiledWithFallback(_fused_merge, self._merge_in_chunks, _SMALL, compile_after)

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
        permutation = torch.randperm(_NOISE_PERIOD, generator=generator, dtype=self._dtype, device="cpu")
        num_repeats = 1 + -(-max(self._groups, _NOISE_GROUPS) * QUANT_GROUP_SIZE // _NOISE_PERIOD)
        return permutation.add_(0.5).div_(_NOISE_PERIOD).to(self._device, non_blocking=True).repeat(num_repeats)

    def round(self, weights: Tensor, values: Tensor, scales: Tensor) -> None:
        """Quantize `weights` [groups, group size] into `values` of the same shape and `scales` [groups, 1].

        A non-finite weight makes its group's scale non-finite, so the receiver can detect the divergence.
        """
        scales.copy_(self._quantize(weights, values, self._sample_noise(_NOISE_GROUPS)))

    def _sample_noise(self, groups: int) -> Tensor:
        return self._noise_table.as_strided(
            (groups, QUANT_GROUP_SIZE), (QUANT_GROUP_SIZE, 1), self._generator.randrange(_NOISE_PERIOD)
        )

    def _quantize_in_chunks(self, weights: Tensor, values: Tensor, _: Tensor) -> Tensor:
        """Eager fallback that quantizes chunk by chunk in a reusable scratch buffer."""
        scales = weights.new_empty(len(weights), 1, dtype=self._dtype)
        int_dtype = _SAME_WIDTH_INT[self._dtype]
        smallest_scale = torch.finfo(self._dtype).tiny  # avoids dividing an all-zero group by zero
        for chunk, chunk_values, chunk_scales, scratch in self._chunks(weights, values, scales):
            if chunk.dtype == scratch.dtype:
                torch.abs(chunk, out=scratch)
            else:
                scratch.copy_(chunk).abs_()
            # Non-negative floats sort like their bit patterns, and an integer max is faster.
            torch.amax(scratch.view(int_dtype), dim=1, keepdim=True, out=chunk_scales.view(int_dtype))
            chunk_scales.div_(_QUANT_MAX).clamp_(min=smallest_scale)
            upcast = chunk if chunk.dtype == scratch.dtype else scratch.copy_(chunk)
            torch.addcdiv(self._sample_noise(len(chunk)), upcast, chunk_scales, out=scratch)
            chunk_values.copy_(scratch.floor_())
        return scales

    @staticmethod
    def sum_of_squares_lower_bound(scales: Tensor) -> Tensor:
        """Return a lower bound on the weights' sum of squares, using only each group's largest weight.

        The bound is at least 1/64 of the true sum, and is finite only if all weights are finite.
        """
        return torch.dot(scales[:, 0], scales[:, 0]) * _QUANT_MAX**2

    def merge(self, weights: Tensor, values: Tensor, scales: Tensor, weight: float) -> None:
        """Dequantize and merge in place: weights <- (1 - weight) * weights + weight * values * scales."""
        self._merge(weights, values, scales, weight)

    def _merge_in_chunks(self, weights: Tensor, values: Tensor, scales: Tensor, weight: float) -> None:
        for chunk, chunk_values, chunk_scales, scratch in self._chunks(weights, values, scales):
            dequantized = scratch.copy_(chunk_values).mul_(chunk_scales)
            if chunk.dtype == dequantized.dtype:
                chunk.lerp_(dequantized, weight)
            else:  # mix 16-bit weights in float32, so that they are rounded only once
                chunk.copy_(dequantized.mul_(weight).add_(chunk, alpha=1 - weight))

    def _chunks(self, weights: Tensor, values: Tensor, scales: Tensor) -> Iterator[tuple[Tensor, ...]]:
        """Yield matching chunks of the three tensors, plus a scratch buffer shaped like the weight chunk."""
        groups = self._groups
        for chunks in zip(*(torch.split(tensor, groups) for tensor in (weights, values, scales)), strict=True):
            length = chunks[0].shape[0]
            yield *chunks, self._scratch if length == groups else self._scratch[:length]
