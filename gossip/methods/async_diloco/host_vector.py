"""State of a block that stays in host memory between two of its packets."""

from __future__ import annotations

import torch
from torch import Tensor

STATE = torch.bfloat16
"""Dtype of residual and momentum. Their rounding errors are far smaller than those of the signs."""
_PINNED_PART = 1 << 21
"""torch rounds the size of pinned memory up to a power of two, so a vector consists of parts of such a size."""


def part_lengths(length: int) -> list[int]:
    """Return the lengths of the parts in which a vector is pinned."""
    return [min(_PINNED_PART, length - start) for start in range(0, length, _PINNED_PART)]


class HostVector:
    """A vector that begins at 0, and is computed with on `device`. No method waits for the device."""

    def __init__(self, length: int, device: torch.device) -> None:
        self._device = device
        pinned = device.type != "cpu"
        self._lengths = part_lengths(length) if pinned else [length]
        self._parts = [torch.zeros(part, dtype=STATE, device="cpu", pin_memory=pinned) for part in self._lengths]

    def fetch(self) -> Tensor:
        """Return the vector on the device. After a change, `store` it."""
        if self._device.type == "cpu":
            return self._parts[0]
        vector = self._empty()
        for on_device, on_host in zip(torch.split(vector, self._lengths), self._parts, strict=True):
            on_device.copy_(on_host, non_blocking=True)
        return vector

    def store(self, vector: Tensor) -> None:
        """Keep the values of a vector on the device."""
        for on_device, on_host in zip(torch.split(vector, self._lengths), self._parts, strict=True):
            on_host.copy_(on_device, non_blocking=True)

    def clear(self) -> None:
        """Set the vector to 0. A GPU may still be writing to it, so the zeros pass through its stream."""
        self.store(self._empty().zero_())

    def _empty(self) -> Tensor:
        return torch.empty(sum(self._lengths), dtype=STATE, device=self._device)
