"""A model of the time that a GPU takes, on which the real GPU code of gosgd runs.

The processor computes every result at once. The model only decides when the GPU would have completed it, and so when
events complete and how long a host waits for them.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import cast
from unittest import mock

import torch
from torch import Tensor

from gosgd.gossip.communication.queue import copying
from gosgd.gossip.communication.queue.copy_backends import GpuBackend, Streams
from gosgd.gossip.methods.balanced_sync import work_timer
from gosgd.gossip.weights import divergence

MEMORY_BYTES_PER_S = 1e12
"""Speed of a copy within the memory of a GPU."""
_QUEUE_S = 10.0
"""The host blocks when it has launched this much work in advance, as with CUDA's limited queue of kernels."""


@dataclass(frozen=True)
class Bus:
    """Connection of a GPU to the slots of messages.

    Attributes:
        host_memory: whether the slots lie in host memory. Otherwise they lie in the GPU memory of their owners.
    """

    bytes_per_s: float
    host_memory: bool = False


BUSES = {"nvlink": Bus(250e9), "pcie": Bus(25e9), "host": Bus(25e9, host_memory=True)}


@dataclass(frozen=True)
class SimulatedEvent:
    """An event that completes at a time of the monotonic clock."""

    at: float

    def query(self) -> bool:
        return time.monotonic() >= self.at

    def synchronize(self) -> None:
        time.sleep(max(0.0, self.at - time.monotonic()))

    def elapsed_time(self, end: SimulatedEvent) -> float:
        """Return the milliseconds until a later event. As with CUDA, both must be complete."""
        if not (self.query() and end.query()):
            raise RuntimeError("both events must be completed before calculating elapsed time")
        return 1000 * (end.at - self.at)


class SimulatedGpu:
    """A GPU with the interface of `Streams`: one stream that computes, and two for copies.

    Args:
        magnification: a copy takes the time of this many times its bytes, so that a small model stands for a large one.

    Attributes:
        idle_s: time for which the stream that computes has had no work, because the host had not launched any.
    """

    def __init__(self, bus: Bus = BUSES["nvlink"], magnification: float = 1.0) -> None:
        # `GpuBackend` takes a slot for host memory if its device is not this one. No tensor is on "cpu:0".
        self.device = torch.device("cpu", 0) if bus.host_memory else torch.device("cpu")
        self._bus = bus
        self._magnification = magnification
        self._busy_until = [time.monotonic()] * 3
        self._own_slots: set[int] = set()
        self.idle_s = 0.0

    def launch(self, seconds: float) -> None:
        """Request kernels that take this long."""
        self._occupy(0, seconds)
        SimulatedEvent(self._busy_until[0] - _QUEUE_S).synchronize()

    def synchronize(self) -> None:
        """Wait for the stream that computes, as `Tensor.item` does."""
        self.record().synchronize()

    def copy(self, to: Tensor, of: Tensor, stream_index: int = 0) -> None:
        to.copy_(of)
        self._own_slots.add(to.untyped_storage().data_ptr())
        self._transfer(to, self._bus.bytes_per_s if self._bus.host_memory else MEMORY_BYTES_PER_S, stream_index)

    def read(self, message: Tensor) -> None:
        """Request the kernel that merges a message. It reads over the bus unless the message is in this GPU."""
        own = message.untyped_storage().data_ptr() in self._own_slots
        self._transfer(message, MEMORY_BYTES_PER_S if own else self._bus.bytes_per_s, 0)

    def record(self, stream_index: int = 0) -> SimulatedEvent:
        return SimulatedEvent(self._busy_until[stream_index])

    def record_time(self) -> SimulatedEvent:
        """Return an event for timing. On a stream without work it completes now, not when the last work has ended."""
        return SimulatedEvent(max(time.monotonic(), self._busy_until[0]))

    def wait(self, event: SimulatedEvent, stream_index: int = 0) -> None:
        seconds = event.at - max(time.monotonic(), self._busy_until[stream_index])
        if seconds > 0:
            self._occupy(stream_index, seconds)

    def _transfer(self, tensor: Tensor, bytes_per_s: float, stream: int) -> None:
        self._occupy(stream, self._magnification * tensor.nbytes / bytes_per_s)

    def _occupy(self, stream: int, seconds: float) -> None:
        begins = max(time.monotonic(), self._busy_until[stream])
        if stream == 0:
            self.idle_s += begins - self._busy_until[0]
        self._busy_until[stream] = begins + seconds

    @contextlib.contextmanager
    def in_use(self, on: bool = True) -> Iterator[None]:
        """Let the exchanges that are built in this block run on this GPU, or without `on` on the CPU."""
        if not on:
            yield
            return
        with (
            mock.patch.object(copying, "backend_for", lambda vector: _Backend(self)),
            mock.patch.object(divergence, "event_recorder", lambda vector: self.record),
            mock.patch.object(work_timer, "timing_events", lambda device: self.record_time),
        ):
            yield


class _Backend(GpuBackend):
    """The real backend. It also reports each merge to the model, because kernels do not pass through `Streams`."""

    def __init__(self, gpu: SimulatedGpu) -> None:
        super().__init__(cast(Streams, gpu))
        self._gpu = gpu

    def fetch(self, slot: Tensor) -> Tensor:
        message = super().fetch(slot)
        self._gpu.read(message)
        return message
