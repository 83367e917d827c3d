"""Measures the GPU time of message copies and merges, which run asynchronously to the training thread."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from enum import Enum, auto
from statistics import median_low
from typing import NamedTuple

from torch import Event

from gosgd.gossip.communication.queue.copy_backends import CopyBackend

_TIMING_WINDOW = 8
_MAX_INTERVAL_STEPS = 256


class Operation(Enum):
    """The timed operations: writing a weight block into a message, and merging a received block."""

    WRITE = auto()
    MERGE = auto()


class StepTimes(NamedTuple):
    """Durations to exclude when a step's time is split into communication and computation."""

    waited_s: float  # host time spent waiting for earlier kernels before an operation could be timed
    merging_s: float  # GPU time spent merging messages


class DeviceTimer:
    """Times the actual message writes and merges on a sample of steps.

    A local benchmark would be misleading, because a merge may read from another GPU over a much slower bus. Each
    measurement synchronizes and briefly leaves the GPU idle, so measurements become less frequent over time.
    """

    def __init__(self, backend: CopyBackend, blocks: int) -> None:
        self._backend = backend
        self._blocks = blocks
        self._times = {operation: deque[float](maxlen=_TIMING_WINDOW) for operation in Operation}
        self._due = set(Operation)
        self._timed: set[Operation] = set()
        self._interval = 4
        self._steps = 0
        self._waited_s = 0.0
        self._merges = 0

    @property
    def message_s(self) -> float:
        """Estimated time to write and merge all blocks of one message. Unmeasured operations count as 0."""
        return self._blocks * sum(map(self._seconds, Operation))

    def _seconds(self, operation: Operation) -> float:
        times = self._times[operation]
        return median_low(times) if times else 0.0  # the low median ignores a kernel's slow first launch

    def run(self, operation: Operation, request: Callable[[], Event | None]) -> Event | None:
        """Enqueue an operation and return its event. If a measurement is due, also synchronize and time it."""
        if operation is Operation.MERGE:
            self._merges += 1
        if operation not in self._due:
            return request()
        call_time = time.perf_counter()
        _wait_for(self._backend.record())
        start_time = time.perf_counter()
        event = request()
        _wait_for(event)
        self._times[operation].append(time.perf_counter() - start_time)
        self._timed.add(operation)
        self._waited_s += start_time - call_time
        return event

    def end_step(self) -> StepTimes:
        """Return and reset this step's timings, and advance the measurement schedule."""
        times = StepTimes(self._waited_s, self._merges * self._seconds(Operation.MERGE))
        self._waited_s = 0.0
        self._merges = 0
        self._due -= self._timed
        self._timed.clear()
        self._steps += 1
        if self._steps == self._interval:
            self._due = set(Operation)
            self._steps = 0
            self._interval = min(4 * self._interval, _MAX_INTERVAL_STEPS)
        return times


def _wait_for(event: Event | None) -> None:
    if event is not None:
        event.synchronize()
