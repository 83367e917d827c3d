"""Copies and merges on the device of the weights: immediate on the CPU, on streams of a GPU.

On a GPU a message takes four steps. The sender copies the snapshot on a separate stream, after all earlier work on the
weights, and announces the message when the copy has completed. The receiver merges it on the compute stream, and
acknowledges it when the merge has completed. The host waits for none of these steps.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import Event, Tensor

from gosgd.gossip.communication.transports.cuda_driver import Driver, DriverError

_log = logging.getLogger("gosgd")
TRANSIT_STEPS = 3
"""Steps from a push between GPUs until the sender knows of the merge: one each for the copy, the receiver's next
update, and the merge."""
_SNAPSHOTS, _MESSAGES = 1, 2
"""Numbers of the streams for snapshots of the weights, and for messages from host memory."""
_CPU_PIECE = 1 << 16
"""With pieces of this many elements, all passes but the first read from the cache of a core."""
_GPU_PIECE = 1 << 21
"""On a GPU, smaller pieces need more kernels, and larger ones more memory."""


def piece_size(vector: Tensor) -> int:
    """Number of elements of a vector that a conversion processes at a time."""
    return min(len(vector), _CPU_PIECE if vector.device.type == "cpu" else _GPU_PIECE)


class CopyBackend:
    """Copies weights on their device. This one is for the CPU: every copy is complete when the call returns."""

    asynchronous = False
    """Whether the device executes a request later, while the host goes on."""

    def snapshot(self, slot: Tensor, vector: Tensor, parameters: int) -> Event | None:
        """Copy weights into a slot of the same length, as they are after all work requested before.

        Args:
            parameters: number of elements that only an optimizer or a merge changes; the forward pass may change the
                others (statistics of batch normalization).

        Returns:
            The event after the copy; None if it is complete.
        """
        slot.copy_(vector)
        return None

    def compute_into(self, slot: Tensor, compute: Callable[[Tensor], None]) -> Event | None:
        """Fill a slot with a message that is computed from the weights, before any later work changes them.

        Args:
            compute: writes the message into a tensor like the slot, which is on the device of the weights.

        Returns:
            The event after which the slot is filled; None if it is.
        """
        compute(slot)
        return None

    def fetch(self, slot: Tensor) -> Tensor:
        """The content of a slot on the device of the weights; valid until the next call."""
        return slot

    def record(self) -> Event | None:
        """The event after all work requested so far; None if it is complete."""
        return None

    def protect_snapshot(self) -> None:
        """Let all later work wait until the snapshot is complete; called before the weights change."""

    def end_step(self) -> None:
        """Mark the end of a step, after its update and its messages."""

    def wait_for_last_step(self) -> None:
        """Wait until the device has reached the last `end_step`. Call it when the next step has been requested."""


class PageLocks:
    """Page-locks host memory that a GPU copies to or from, so that it does so without the processor.

    Locking takes up to a second per gigabyte, so threads do it; until then copies block the host.

    Args:
        device: the GPU.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._driver: Driver | None = None
        self._known: set[int] = set()
        self._failed = False

    def request(self, tensor: Tensor) -> None:
        """Lock the memory of a tensor soon, until it is released."""
        start = tensor.untyped_storage().data_ptr()
        if start not in self._known:
            self._known.add(start)
            whole = tensor if tensor._base is None else tensor._base
            threading.Thread(target=self._lock, args=(whole, start), name="gosgd-page-lock", daemon=True).start()

    def _lock(self, whole: Tensor, start: int) -> None:
        try:
            locked = self._register(start, whole.untyped_storage().nbytes())
        except DriverError as error:
            if not self._failed:
                self._failed = True
                _log.warning("host memory cannot be pinned, so message copies will block the CPU: %s", error)
            return
        # Other memory may be mapped at the same address later.
        weakref.finalize(whole, self._unlock, start, locked).atexit = False

    def _unlock(self, start: int, locked: bool) -> None:
        self._known.discard(start)
        if locked:
            with contextlib.suppress(DriverError):  # the context may be gone at the end of the process
                self._unregister(start)

    def _register(self, start: int, size: int) -> bool:
        if self._driver is None:
            self._driver = Driver(self._device)
        return self._driver.lock(start, size)

    def _unregister(self, start: int) -> None:
        assert self._driver is not None
        self._driver.unlock(start)


class Streams:
    """The stream that computes (number 0) and two for copies.

    Args:
        device: the GPU, or another accelerator.
    """

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._page_locks = PageLocks(device)
        self._sides: list[Any] = [torch.Stream(device), torch.Stream(device)]

    def copy(self, to: Tensor, of: Tensor, aside: int = 0) -> None:
        """Request a copy.

        Args:
            aside: number of the stream.
        """
        for tensor in (to, of):
            if tensor.device.type == "cpu":
                self._page_locks.request(tensor)
        with self._stream(aside) if aside else contextlib.nullcontext():
            to.copy_(of, non_blocking=True)

    def record(self, aside: int = 0) -> Event:
        """An event after the work requested on a stream so far."""
        event = Event(self.device)
        event.record(self._stream(aside))
        return event

    def wait(self, event: Event, aside: int = 0) -> None:
        """Let a stream, not the host, wait for an event."""
        self._stream(aside).wait_event(event)

    def _stream(self, aside: int) -> Any:
        return self._sides[aside - 1] if aside else torch.accelerator.current_stream(self.device)


class GpuBackend(CopyBackend):
    """Copies that a GPU makes later, in the order of the requests."""

    asynchronous = True

    def __init__(self, streams: Streams) -> None:
        self._streams = streams
        self._copying: Event | None = None
        self._outgoing: Tensor | None = None
        self._incoming: Tensor | None = None
        self._merged: Event | None = None
        self._last_step: list[Event] = []

    def snapshot(self, slot: Tensor, vector: Tensor, parameters: int) -> Event | None:
        """Copy the weights on their stream, and before it what the forward pass changes on the one that computes."""
        streams = self._streams
        if parameters < len(vector):
            streams.copy(slot[parameters:], vector[parameters:])
        streams.wait(streams.record(), aside=_SNAPSHOTS)
        streams.copy(slot[:parameters], vector[:parameters], aside=_SNAPSHOTS)
        self._copying = streams.record(aside=_SNAPSHOTS)
        return self._copying

    def compute_into(self, slot: Tensor, compute: Callable[[Tensor], None]) -> Event | None:
        """Compute the message on the stream that computes. If the slot is in host memory, copy it there aside."""
        if slot.device == self._streams.device:
            compute(slot)
            return self._streams.record()
        self.protect_snapshot()  # the last message may still be copied from the buffer
        if self._outgoing is None or len(self._outgoing) < slot.nbytes:
            self._outgoing = self._allocate(slot.nbytes)
        message = self._outgoing[: slot.nbytes].view(slot.dtype)
        compute(message)
        return self.snapshot(slot, message, len(message))

    def _allocate(self, nbytes: int) -> Tensor:
        return torch.empty(nbytes, dtype=torch.uint8, device=self._streams.device)

    def fetch(self, slot: Tensor) -> Tensor:
        """The slot itself if it is in GPU memory, otherwise a copy, which does not delay earlier steps."""
        if slot.device == self._streams.device:
            return slot
        if self._incoming is None or len(self._incoming) < slot.nbytes:
            self._incoming = self._allocate(slot.nbytes)
            self._merged = self._streams.record()
        if self._merged is not None:  # until then earlier work may use the buffer
            self._streams.wait(self._merged, aside=_MESSAGES)
        message = self._incoming[: slot.nbytes].view(slot.dtype)
        self._streams.copy(message, slot, aside=_MESSAGES)
        self._streams.wait(self._streams.record(aside=_MESSAGES))
        return message

    def record(self) -> Event | None:
        """An event on the stream that computes."""
        self._merged = self._streams.record()
        return self._merged

    def protect_snapshot(self) -> None:
        """Let the stream that computes wait for the snapshot."""
        if self._copying is not None:
            self._streams.wait(self._copying)
            self._copying = None

    def end_step(self) -> None:
        """Remember the events after the computations and the snapshots of this step."""
        self._last_step = [self._streams.record(), self._streams.record(aside=_SNAPSHOTS)]

    def wait_for_last_step(self) -> None:
        """Wait for the GPU, which keeps the work of one step.

        Otherwise the host would request up to a thousand kernels in advance, and a message would be complete only
        behind them, first here and then at its receiver.
        """
        while self._last_step:
            self._last_step.pop().synchronize()


def backend_for(vector: Tensor) -> CopyBackend:
    """The backend for the device of a vector."""
    return CopyBackend() if vector.device.type == "cpu" else GpuBackend(Streams(vector.device))
