"""Measurement of the time that a GPU needs for a message, which the training thread only requests."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from enum import Enum, auto
from statistics import median_low
from typing import NamedTuple

from torch import Event

from gosgd.gossip.communication.queue.copy_backends import CopyBackend

_REMEMBERED = 8
_LONGEST_INTERVAL_STEPS = 256


class Operation(Enum):
    """What a worker does with one block of a message."""

    WRITE = auto()
    MERGE = auto()


class StepTimes(NamedTuple):
    """Seconds of one step that belong to neither the host's exchange nor the local step.

    Attributes:
        waited_s: the host has waited for earlier kernels, in order to time an operation.
        merging_s: the GPU has merged messages.
    """

    waited_s: float
    merging_s: float


class DeviceTimer:
    """Times the real writes and merges of some steps.

    A trial with the worker's own slot would not do, because a merge may read another GPU over a much slower bus. The
    host waits for each timed operation, and the GPU then runs out of work for a moment. So the intervals grow.

    Args:
        blocks: number of blocks of a message.
    """

    def __init__(self, backend: CopyBackend, blocks: int) -> None:
        self._backend = backend
        self._blocks = blocks
        self._times = {operation: deque[float](maxlen=_REMEMBERED) for operation in Operation}
        self._due = set(Operation)
        self._timed: set[Operation] = set()
        self._interval = 4
        self._steps = 0
        self._waited_s = 0.0
        self._merges = 0

    @property
    def message_s(self) -> float:
        """Time to write all blocks and to merge them, as far as it is known."""
        return self._blocks * sum(map(self._seconds, Operation))

    def _seconds(self, operation: Operation) -> float:
        times = self._times[operation]
        return median_low(times) if times else 0.0  # low, because the first call of a kernel has to load it

    def run(self, operation: Operation, request: Callable[[], Event | None]) -> Event | None:
        """Request an operation and return its event. If a measurement is due, wait for it."""
        if operation is Operation.MERGE:
            self._merges += 1
        if operation not in self._due:
            return request()
        called = time.perf_counter()
        _wait_for(self._backend.record())
        start_time = time.perf_counter()
        event = request()
        _wait_for(event)
        self._times[operation].append(time.perf_counter() - start_time)
        self._timed.add(operation)
        self._waited_s += start_time - called
        return event

    def end_step(self) -> StepTimes:
        """Count a step, and return its times."""
        times = StepTimes(self._waited_s, self._merges * self._seconds(Operation.MERGE))
        self._waited_s = 0.0
        self._merges = 0
        self._due -= self._timed
        self._timed.clear()
        self._steps += 1
        if self._steps == self._interval:
            self._due = set(Operation)
            self._steps = 0
            self._interval = min(4 * self._interval, _LONGEST_INTERVAL_STEPS)
        return times


def _wait_for(event: Event | None) -> None:
    if event is not None:
        event.synchronize()
