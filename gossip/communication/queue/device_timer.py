"""Measures the GPU time of message copies and merges, which run asynchronously to the training thread."""

import time
from collections import deque
from collections.abc import Callable
from enum import Enum, auto
from statistics import fmean, median_low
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
    """Per-step durations that a host-side timer would attribute wrongly, because GPU work is asynchronous."""

    waited_s: float  # host time spent waiting for earlier kernels before an operation could be timed
    merging_s: float  # GPU time spent merging messages, averaged over recent steps


class DeviceTimer:
    """Times the actual message writes and merges on a sample of steps.

    A local benchmark would be misleading, because a merge may read from another GPU over a much slower bus. Each
    measurement synchronizes and briefly leaves the GPU idle, so measurements become less frequent over time.
    """

    def __init__(self, backend: CopyBackend, blocks: int) -> None:
        self._backend = backend
        self._num_blocks = blocks
        self._durations = {operation: deque[float](maxlen=_TIMING_WINDOW) for operation in Operation}
        self._operations_to_time = set(Operation)
        self._timed_operations: set[Operation] = set()
        self._interval_steps = 4
        self._steps_in_interval = 0
        self._waited_s = 0.0
        self._merge_count = 0
        self._merge_counts = deque[int](maxlen=_TIMING_WINDOW)

    @property
    def message_s(self) -> float:
        """Estimated time to write and merge all blocks of one message. Unmeasured operations count as 0."""
        return self._num_blocks * sum(map(self._median_seconds, Operation))

    def _median_seconds(self, operation: Operation) -> float:
        times = self._durations[operation]
        return median_low(times) if times else 0.0  # the low median ignores a kernel's slow first launch

    def run(self, operation: Operation, request: Callable[[], Event | None]) -> Event | None:
        """Enqueue an operation and return its event. If a measurement is due, also synchronize and time it."""
        if operation is Operation.MERGE:
            self._merge_count += 1
        if operation not in self._operations_to_time:
            return request()
        call_time = time.perf_counter()
        _wait_for(self._backend.record())
        start_time = time.perf_counter()
        event = request()
        _wait_for(event)
        self._durations[operation].append(time.perf_counter() - start_time)
        self._timed_operations.add(operation)
        self._waited_s += start_time - call_time
        return event

    def end_step(self) -> StepTimes:
        """Return and reset this step's timings, and decide which operations to time in the next step."""
        # A merge may delay a later step than the one that enqueued it, and the number of streamed blocks varies.
        self._merge_counts.append(self._merge_count)
        times = StepTimes(self._waited_s, fmean(self._merge_counts) * self._median_seconds(Operation.MERGE))
        self._waited_s = 0.0
        self._merge_count = 0
        self._operations_to_time -= self._timed_operations
        self._timed_operations.clear()
        self._steps_in_interval += 1
        if self._steps_in_interval == self._interval_steps:
            self._operations_to_time = set(Operation)
            self._steps_in_interval = 0
            self._interval_steps = min(4 * self._interval_steps, _MAX_INTERVAL_STEPS)
        return times


def _wait_for(event: Event | None) -> None:
    if event is not None:
        event.synchronize()
