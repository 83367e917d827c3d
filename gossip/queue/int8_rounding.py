"""Unbiased rounding of weights to 8 bits, and the merge of rounded weights.

A group of weights w has the scale s = max |w| / 126, and w is sent as floor(w / s + u) with u uniform in [0, 1).
No operation synchronizes the device or draws from torch's global random generator.
"""

from __future__ import annotations

import random
from functools import cached_property

import torch
from torch import Tensor

from gosgd.gossip.transports.int8_format import GROUP

_LARGEST_VALUE = 126
"""With 127, a rounding error in w / s + u could give 128, and a further pass would have to clamp the values."""
_CPU_PIECE = 1 << 16
"""Elements that are processed at a time, so that all passes but the first read from the cache of a core."""
_GPU_PIECE = 1 << 21
"""Elements that a GPU processes at a time. Smaller pieces need more kernels, and larger ones more memory."""
_NOISE_PERIOD = 1 << 16
_INTEGERS = {torch.float32: torch.int32, torch.float64: torch.int64}


class Int8Rounding:
    """Rounds and merges groups of weights piece by piece, in memory that is allocated once, at its first use.

    Args:
        vector: the weights; gives the device, the dtype and the largest length.
        seed: of the noise; every worker needs its own.
    """

    def __init__(self, vector: Tensor, seed: int | str) -> None:
        self._device = vector.device
        self._dtype = torch.promote_types(vector.dtype, torch.float32)
        piece = _CPU_PIECE if vector.device.type == "cpu" else _GPU_PIECE
        self._groups = max(1, min(piece, len(vector)) // GROUP)
        self._generator = random.Random(seed)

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
        periods = 1 + -(-self._groups * GROUP // _NOISE_PERIOD)
        return order.add_(0.5).div_(_NOISE_PERIOD).to(self._device, non_blocking=True).repeat(periods)

    def round(self, weights: Tensor, values: Tensor, scales: Tensor) -> None:
        """Round weights [groups, GROUP] into `values` of the same shape and `scales` [groups, 1].

        A weight that is not finite makes the scale of its group not finite, so the receiver sees the divergence.
        """
        integers = _INTEGERS[self._dtype]
        smallest_scale = torch.finfo(self._dtype).tiny  # groups of zeros must not be divided by zero
        for piece, its_values, its_scales in self._pieces(weights, values, scales):
            scratch = self._scratch[: len(piece)]
            if piece.dtype == scratch.dtype:
                torch.abs(piece, out=scratch)
            else:
                scratch.copy_(piece).abs_()
            # The bits of positive numbers have the order of the numbers, and the maximum of integers is faster.
            torch.amax(scratch.view(integers), dim=1, keepdim=True, out=its_scales.view(integers))
            its_scales.div_(_LARGEST_VALUE).clamp_(min=smallest_scale)
            wide = piece if piece.dtype == scratch.dtype else scratch.copy_(piece)
            noise = self._noise.as_strided(piece.shape, (GROUP, 1), self._generator.randrange(_NOISE_PERIOD))
            torch.addcdiv(noise, wide, its_scales, out=scratch)
            its_values.copy_(scratch.floor_())

    def merge(self, weights: Tensor, values: Tensor, scales: Tensor, weight: float) -> None:
        """weights <- (1 - weight) weights + weight values scales, with the shapes of `round`."""
        for piece, its_values, its_scales in self._pieces(weights, values, scales):
            theirs = self._scratch[: len(piece)].copy_(its_values)
            if piece.dtype == theirs.dtype:
                piece.mul_(1 - weight).addcmul_(theirs, its_scales, value=weight)
            else:  # 16-bit weights are rounded once, at the end
                piece.copy_(theirs.mul_(its_scales * weight).add_(piece, alpha=1 - weight))

    def _pieces(self, weights: Tensor, values: Tensor, scales: Tensor) -> list[tuple[Tensor, Tensor, Tensor]]:
        groups = self._groups
        if len(weights) <= groups:
            return [(weights, values, scales)]
        return [*zip(weights.split(groups), values.split(groups), scales.split(groups), strict=True)]
