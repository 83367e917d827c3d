"""Unbiased rounding of weights to 8 bits, and the merge of rounded weights.

A group of weights w has the scale s = max |w| / 126, and w is sent as floor(w / s + u) with u uniform in [0, 1).
No operation synchronizes the device or draws from torch's global random generator.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from functools import cached_property

import torch
from torch import Tensor

from gosgd.gossip.communication.queue.copy_backends import piece_size
from gosgd.gossip.weights.int8_format import GROUP
from gosgd.utils.compile_with_fallback import PAYS_OFF, CompiledWithFallback

_LARGEST_VALUE = 126
"""With 127, a rounding error in w / s + u could give 128, and a further pass would have to clamp the values."""
_NOISE_PERIOD = 1 << 16
_NOISE_GROUPS = 32
"""The fused kernel repeats its noise after this many groups, so that it stays in the first cache of a CPU."""
_SMALL = 1 << 21
"""Below this many weights, the call of a compiled function takes about as long as it saves."""
_INTEGERS = {torch.float32: torch.int32, torch.float64: torch.int64}


def _fused_round(weights: Tensor, values: Tensor, noise: Tensor) -> Tensor:
    """Round in one pass over the weights, if it is compiled; `noise` is [_NOISE_GROUPS, GROUP].

    It returns the scales, because the compiler refuses to write to views of one message that have different dtypes.
    """
    # With constant lengths the inner loops are unrolled, and the index of the noise needs no division.
    torch._check(weights.shape[1] == GROUP)  # type: ignore[no-untyped-call]
    torch._check(noise.shape[0] == _NOISE_GROUPS)  # type: ignore[no-untyped-call]
    wide = weights.to(noise.dtype)
    # Groups of zeros must not be divided by zero. Operations after the maximum would need a loop of their own.
    scales = (wide.abs() * (1 / _LARGEST_VALUE) + torch.finfo(noise.dtype).tiny).amax(1, keepdim=True)
    repeated = noise[torch.arange(weights.shape[0], device=noise.device) % _NOISE_GROUPS]
    values.copy_((wide / scales + repeated).floor().to(torch.int32))  # a CPU narrows int32 in one instruction
    return scales


def _fused_merge(weights: Tensor, values: Tensor, scales: Tensor, weight: float) -> None:
    """Merge in one pass over the weights, if it is compiled."""
    torch._check(weights.shape[1] == GROUP)  # type: ignore[no-untyped-call]
    wide = weights.to(scales.dtype)
    weights.copy_(wide + weight * (values * scales - wide))


class Int8Rounding:
    """Rounds and merges groups of weights: at first piece by piece, and in fused kernels once compiling them pays off.

    Args:
        vector: the weights; gives the device, the dtype and the largest length.
        seed: of the noise; every worker needs its own.
        compile_after: see `CompiledWithFallback`.
    """

    def __init__(self, vector: Tensor, seed: int | str, compile_after: int = PAYS_OFF) -> None:
        self._device = vector.device
        self._dtype = torch.promote_types(vector.dtype, torch.float32)
        self._groups = max(1, piece_size(vector) // GROUP)
        self._generator = random.Random(seed)
        self._round = CompiledWithFallback(_fused_round, self._round_in_pieces, _SMALL, compile_after)
        self._merge = CompiledWithFallback(_fused_merge, self._merge_in_pieces, _SMALL, compile_after)

    @cached_property
    def _scratch(self) -> Tensor:
        return torch.empty(self._groups, GROUP, dtype=self._dtype, device=self._device)

    @cached_property
    def _noise(self) -> Tensor:
        """Evenly spaced numbers in (0, 1) in a random order, repeated.

        New random numbers would take longer than all the rest. At a random offset into this table, every weight gets
        each of the numbers with the same probability, so the rounding is unbiased.
        """
        generator = torch.Generator().manual_seed(self._generator.getrandbits(63))
        order = torch.randperm(_NOISE_PERIOD, generator=generator, dtype=self._dtype, device="cpu")
        periods = 1 + -(-max(self._groups, _NOISE_GROUPS) * GROUP // _NOISE_PERIOD)
        return order.add_(0.5).div_(_NOISE_PERIOD).to(self._device, non_blocking=True).repeat(periods)

    def round(self, weights: Tensor, values: Tensor, scales: Tensor) -> None:
        """Round weights [groups, GROUP] into `values` of the same shape and `scales` [groups, 1].

        A weight that is not finite makes the scale of its group not finite, so the receiver sees the divergence.
        """
        scales.copy_(self._round(weights, values, self._noise_for(_NOISE_GROUPS)))

    def _noise_for(self, groups: int) -> Tensor:
        return self._noise.as_strided((groups, GROUP), (GROUP, 1), self._generator.randrange(_NOISE_PERIOD))

    def _round_in_pieces(self, weights: Tensor, values: Tensor, _: Tensor) -> Tensor:
        """Round in several passes over each piece, in memory that is allocated once, at its first use."""
        scales = weights.new_empty(len(weights), 1, dtype=self._dtype)
        integers = _INTEGERS[self._dtype]
        smallest_scale = torch.finfo(self._dtype).tiny  # groups of zeros must not be divided by zero
        for piece, its_values, its_scales, scratch in self._pieces(weights, values, scales):
            if piece.dtype == scratch.dtype:
                torch.abs(piece, out=scratch)
            else:
                scratch.copy_(piece).abs_()
            # The bits of positive numbers have the order of the numbers, and the maximum of integers is faster.
            torch.amax(scratch.view(integers), dim=1, keepdim=True, out=its_scales.view(integers))
            its_scales.div_(_LARGEST_VALUE).clamp_(min=smallest_scale)
            wide = piece if piece.dtype == scratch.dtype else scratch.copy_(piece)
            torch.addcdiv(self._noise_for(len(piece)), wide, its_scales, out=scratch)
            its_values.copy_(scratch.floor_())
        return scales

    @staticmethod
    def least_sum_of_squares(scales: Tensor) -> Tensor:
        """Return the sum of each group's largest squared weight, which is at least 1/64 of the sum of all.

        It is finite only if all weights are.
        """
        return torch.dot(scales[:, 0], scales[:, 0]) * _LARGEST_VALUE**2

    def merge(self, weights: Tensor, values: Tensor, scales: Tensor, weight: float) -> None:
        """weights <- (1 - weight) weights + weight values scales, with the shapes of `round`."""
        self._merge(weights, values, scales, weight)

    def _merge_in_pieces(self, weights: Tensor, values: Tensor, scales: Tensor, weight: float) -> None:
        for piece, its_values, its_scales, scratch in self._pieces(weights, values, scales):
            theirs = scratch.copy_(its_values).mul_(its_scales)
            if piece.dtype == theirs.dtype:
                piece.lerp_(theirs, weight)
            else:  # 16-bit weights are rounded once, at the end
                piece.copy_(theirs.mul_(weight).add_(piece, alpha=1 - weight))

    def _pieces(self, weights: Tensor, values: Tensor, scales: Tensor) -> Iterator[tuple[Tensor, ...]]:
        """Yield pieces of the three tensors, and scratch memory with the shape of the piece of the weights."""
        groups = self._groups
        for pieces in zip(*(torch.split(tensor, groups) for tensor in (weights, values, scales)), strict=True):
            length = pieces[0].shape[0]
            yield *pieces, self._scratch if length == groups else self._scratch[:length]
