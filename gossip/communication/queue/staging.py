"""GPU buffers through which messages pass on their way to and from host memory."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from torch import Event, Tensor


@dataclass
class StagingBuffer:
    """Bytes on a GPU, which may be overwritten after the event `released`."""

    memory: Tensor
    released: Event

    def like(self, slot: Tensor) -> Tensor:
        return self.memory[: slot.nbytes].view(slot.dtype)


class StagingRing:
    """Hands out buffers in turn, and adds one if the next is still in use, up to a total of `max_bytes`.

    With a single buffer, each transfer over PCIe would wait for the kernel that uses the previous message, and the
    compute stream for that transfer.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._buffers: deque[StagingBuffer] = deque()

    def take(
        self, nbytes: int, allocate: Callable[[int], StagingBuffer], wait: Callable[[Event], None]
    ) -> StagingBuffer:
        """Return a buffer of at least `nbytes`. The caller must set its `released` before the next call.

        Args:
            wait: makes the stream that fills the buffer wait for an event.
        """
        while self._buffers and len(self._buffers[0].memory) < nbytes:
            wait(self._buffers[0].released)  # the allocator may reuse its memory at once
            self._buffers.popleft()
        has_room = nbytes + sum(len(buffer.memory) for buffer in self._buffers) <= self._max_bytes
        if not self._buffers or (has_room and not self._buffers[0].released.query()):
            buffer = allocate(nbytes)
        else:
            buffer = self._buffers.popleft()
        self._buffers.append(buffer)
        wait(buffer.released)
        return buffer
