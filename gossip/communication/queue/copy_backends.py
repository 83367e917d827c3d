"""Device backends for message copies: synchronous on the CPU, and asynchronous on GPU streams.

On a GPU, the sender copies its weights on a side stream, after all earlier work on them, and announces the message once
the copy completes. The receiver merges the message on the compute stream, and acknowledges it once the merge completes.
The host never blocks on any of these stages.
"""

import contextlib
import logging
import threading
import weakref
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Event, Tensor

from gosgd.gossip.communication.transports.cuda_driver import Driver, DriverError

_log = logging.getLogger("gosgd")
TRANSIT_STEPS = 3
"""Steps until a GPU message is acknowledged: one to copy it, one for the receiver to notice it, one to merge it."""
_SEND_STREAM, _RECEIVE_STREAM = 1, 2
"""Indices of the side streams for outgoing weight copies and for incoming host-to-device copies."""
_STAGING_BYTES = 256 << 20
"""GPU memory for messages on their way from host memory, and as much for the other direction."""
_PIECE_BYTES = 64 << 20
"""Exact weights are staged in pieces, so that a large block needs no more than that memory."""


def _copy(of: Tensor, to: Tensor) -> None:
    to.copy_(of)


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


class CopyBackend:
    """Copies weights to and from message buffers. This base class is the synchronous CPU implementation."""

    asynchronous = False
    """Whether operations run asynchronously with respect to the host."""

    def snapshot(self, slot: Tensor, vector: Tensor, parameters: int) -> Event | None:
        """Copy the flat weights `vector` into the message buffer `slot`, after all previously enqueued work.

        Args:
            parameters: number of leading elements that only the optimizer or a merge modifies. The rest are buffers,
                such as BatchNorm statistics, which the forward pass may modify.

        Returns:
            The completion event, or None if the copy has already completed.
        """
        slot.copy_(vector)
        return None

    def copy_now(self, slot: Tensor, vector: Tensor) -> Event | None:
        """Like `snapshot`, but any later work may modify `vector`, without a call of `protect_snapshot`."""
        slot.copy_(vector)
        return None

    def compute_into(self, slot: Tensor, compute: Callable[[Tensor], None]) -> Event | None:
        """Fill the message buffer `slot` by calling `compute`, before later work can modify the weights.

        Args:
            compute: writes the message into a tensor that is shaped like the slot and is on the weights' device.

        Returns:
            The completion event, or None if the slot is already filled.
        """
        compute(slot)
        return None

    def fetch(self, slot: Tensor) -> Tensor:
        """Return the message buffer `slot` as a tensor on the model's device, valid until the next `record`."""
        return slot

    def record(self) -> Event | None:
        """Record an event after all work enqueued so far. Returns None on a synchronous backend."""
        return None

    def protect_snapshot(self) -> None:
        """Make later GPU work wait for the pending weight copy (no-op on CPU). Call before modifying the weights."""

    def end_step(self) -> None:
        """Record the end of a step's optimizer update and message copies on the GPU. A no-op on CPU."""

    def end_micro_batch(self) -> None:
        """Block until the GPU has only the newest micro-batch left to compute (no-op on CPU)."""

    def wait_for_last_step(self) -> None:
        """Block until the GPU reaches the last `end_step` (no-op on CPU). Call after enqueuing the next step."""


class MemoryPinner:
    """Pins host memory, so that copies to and from the GPU are asynchronous.

    Pinning takes up to a second per gigabyte, so it runs in background threads. Until then, copies block the host.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._driver: Driver | None = None
        self._pinned_addresses: set[int] = set()
        self._has_warned = False

    def request(self, tensor: Tensor) -> None:
        """Pin a tensor's storage in the background. It stays pinned until it is freed."""
        storage = tensor.untyped_storage()  # not `_base`, which a view with another dtype lacks
        address = storage.data_ptr()
        if address not in self._pinned_addresses:
            self._pinned_addresses.add(address)
            threading.Thread(target=self._lock, args=(storage, address), name="gosgd-page-lock", daemon=True).start()

    def _lock(self, storage: torch.UntypedStorage, address: int) -> None:
        try:
            was_pinned = self._register(address, storage.nbytes())
        except DriverError as error:
            if not self._has_warned:
                self._has_warned = True
                _log.warning("host memory cannot be pinned, so message copies will block the CPU: %s", error)
            return
        # Unpin when the storage is freed, because its address may be reused.
        weakref.finalize(storage, self._unpin, address, was_pinned).atexit = False

    def _unpin(self, address: int, was_pinned: bool) -> None:
        self._pinned_addresses.discard(address)
        if was_pinned:
            with contextlib.suppress(DriverError):  # the CUDA context may already be destroyed at exit
                self._unregister(address)

    def _register(self, address: int, nbytes: int) -> bool:
        if self._driver is None:
            self._driver = Driver(self._device)
        return self._driver.lock(address, nbytes)

    def _unregister(self, address: int) -> None:
        assert self._driver is not None
        self._driver.unlock(address)


class Streams:
    """An accelerator's compute stream (index 0) and two side streams for copies (indices 1 and 2)."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._pinner = MemoryPinner(device)
        self._side_streams: list[Any] = [torch.Stream(device), torch.Stream(device)]

    def pin(self, *tensors: Tensor) -> None:
        for tensor in tensors:
            if tensor.device.type == "cpu":
                self._pinner.request(tensor)

    def copy(self, to: Tensor, of: Tensor, stream_index: int = 0) -> None:
        self.pin(to, of)
        with self._stream(stream_index) if stream_index else contextlib.nullcontext():
            to.copy_(of, non_blocking=True)

    def record(self, stream_index: int = 0) -> Event:
        event = Event(self.device)
        event.record(self._stream(stream_index))
        return event

    def wait(self, event: Event, stream_index: int = 0) -> None:
        """Make a stream wait for an event, without blocking the host."""
        self._stream(stream_index).wait_event(event)

    def _stream(self, stream_index: int) -> Any:
        return self._side_streams[stream_index - 1] if stream_index else torch.accelerator.current_stream(self.device)


class GpuBackend(CopyBackend):
    """Copy backend that enqueues asynchronous copies on GPU streams."""

    asynchronous = True

    def __init__(self, streams: Streams) -> None:
        self._streams = streams
        self._copy_done_event: Event | None = None
        self._send_buffers = StagingRing(_STAGING_BYTES)
        self._receive_buffers = StagingRing(_STAGING_BYTES)
        self._fetched_buffer: StagingBuffer | None = None  # holds a message whose merge has not been recorded
        self._computed: Event | None = None  # follows the last step, or a micro-batch of the next
        self._sent: Event | None = None  # follows the copies of the last step

    def snapshot(self, slot: Tensor, vector: Tensor, parameters: int) -> Event | None:
        """Copy parameters on a side stream, but buffers on the compute stream, since the forward pass changes them."""
        streams = self._streams
        if parameters < len(vector):
            streams.copy(slot[parameters:], vector[parameters:])
        self._copy_done_event = self._send(slot[:parameters], vector[:parameters])
        return self._copy_done_event

    def _send(self, slot: Tensor, values: Tensor) -> Event:
        """Copy on the side stream, after all work that the compute stream has so far."""
        self._streams.wait(self._streams.record(), stream_index=_SEND_STREAM)
        self._streams.copy(slot, values, stream_index=_SEND_STREAM)
        return self._streams.record(stream_index=_SEND_STREAM)

    def copy_now(self, slot: Tensor, vector: Tensor) -> Event | None:
        """Copy within the GPU, which is many times faster than PCIe, and from there to the host on a side stream."""
        if slot.device == self._streams.device:
            slot.copy_(vector)
            return self._streams.record()
        event, piece_numel = None, _PIECE_BYTES // slot.element_size()
        for to, of in zip(torch.split(slot, piece_numel), torch.split(vector, piece_numel), strict=True):
            event = self.compute_into(to, partial(_copy, of))
        return event

    def compute_into(self, slot: Tensor, compute: Callable[[Tensor], None]) -> Event | None:
        """Build the message on the compute stream. If the buffer `slot` is on the CPU, copy to it on a side stream."""
        if slot.device == self._streams.device:
            compute(slot)
            return self._streams.record()
        buffer = self._send_buffers.take(slot.nbytes, self._new_buffer, self._streams.wait)
        message = buffer.like(slot)
        compute(message)
        buffer.released = self._send(slot, message)
        return buffer.released

    def _new_buffer(self, nbytes: int) -> StagingBuffer:
        """Allocate memory, which earlier kernels of the compute stream may still be using."""
        return StagingBuffer(self._allocate(nbytes), self._streams.record())

    def _allocate(self, nbytes: int) -> Tensor:
        return torch.empty(nbytes, dtype=torch.uint8, device=self._streams.device)

    def fetch(self, slot: Tensor) -> Tensor:
        """Return the message buffer `slot` on the GPU, uploading it on a side stream if it is in host memory."""
        if slot.device == self._streams.device:
            return slot
        wait = partial(self._streams.wait, stream_index=_RECEIVE_STREAM)
        self._fetched_buffer = self._receive_buffers.take(slot.nbytes, self._new_buffer, wait)
        message = self._fetched_buffer.like(slot)
        self._streams.copy(message, slot, stream_index=_RECEIVE_STREAM)
        self._streams.wait(self._streams.record(stream_index=_RECEIVE_STREAM))
        return message

    def record(self) -> Event | None:
        event = self._streams.record()
        if self._fetched_buffer is not None:
            self._fetched_buffer.released = event
            self._fetched_buffer = None
        return event

    def protect_snapshot(self) -> None:
        if self._copy_done_event is not None:
            self._streams.wait(self._copy_done_event)
            self._copy_done_event = None

    def end_step(self) -> None:
        self._computed, self._sent = self._streams.record(), self._streams.record(stream_index=_SEND_STREAM)

    def end_micro_batch(self) -> None:
        """Keep the host at most one micro-batch ahead of the GPU. The message copies may take the whole step."""
        earlier, self._computed = self._computed, self._streams.record()
        if earlier is not None:
            earlier.synchronize()

    def wait_for_last_step(self) -> None:
        """Keep the host at most one step ahead of the GPU.

        Otherwise up to a thousand kernels would queue up, delaying every message on both the sender and the receiver.
        """
        events, self._sent, self._computed = (self._sent, self._computed), None, None
        for event in events:
            if event is not None:
                event.synchronize()


def backend_for(vector: Tensor) -> CopyBackend:
    return CopyBackend() if vector.device.type == "cpu" else GpuBackend(Streams(vector.device))
