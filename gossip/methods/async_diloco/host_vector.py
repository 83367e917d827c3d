"""Offloads DiLoCo's outer optimizer state to host memory between updates, to save GPU memory."""

import torch
from torch import Tensor

STATE_DTYPE = torch.bfloat16
"""Dtype of the outer optimizer's state. Its rounding error is negligible next to the updates' 1-bit quantization."""
_PINNED_CHUNK_NUMEL = 1 << 21
"""PyTorch rounds pinned allocations up to a power of two, so vectors are pinned in chunks of this many elements."""


def pinned_chunk_sizes(length: int) -> list[int]:
    return [min(_PINNED_CHUNK_NUMEL, length - start) for start in range(0, length, _PINNED_CHUNK_NUMEL)]


class HostVector:
    """A zero-initialized vector in host memory that is copied to `device` for use. All copies are non-blocking."""

    def __init__(self, length: int, device: torch.device) -> None:
        self._device = device
        pin_memory = device.type != "cpu"
        self._chunk_sizes = pinned_chunk_sizes(length) if pin_memory else [length]
        self._host_chunks = [
            torch.zeros(size, dtype=STATE_DTYPE, device="cpu", pin_memory=pin_memory) for size in self._chunk_sizes
        ]

    def fetch(self) -> Tensor:
        """Return the vector on the device. Call `store` after modifying it."""
        if self._device.type == "cpu":
            return self._host_chunks[0]
        vector = self._empty_on_device()
        for device_chunk, host_chunk in zip(torch.split(vector, self._chunk_sizes), self._host_chunks, strict=True):
            device_chunk.copy_(host_chunk, non_blocking=True)
        return vector

    def store(self, vector: Tensor) -> None:
        for device_chunk, host_chunk in zip(torch.split(vector, self._chunk_sizes), self._host_chunks, strict=True):
            host_chunk.copy_(device_chunk, non_blocking=True)

    def clear(self) -> None:
        """Zero the vector through the device's stream, because an earlier asynchronous copy may still be writing it."""
        self.store(self._empty_on_device().zero_())

    def _empty_on_device(self) -> Tensor:
        return torch.empty(sum(self._chunk_sizes), dtype=STATE_DTYPE, device=self._device)
