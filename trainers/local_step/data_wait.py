"""Measures how long training waits for its batches, and warns if data loading is the bottleneck."""

from __future__ import annotations

import contextlib
import logging
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass

import torch

from gosgd.gossip.methods.balanced_sync.work_timer import timing_events

_log = logging.getLogger("gosgd")
_WARNING_WAIT_FRACTION = 0.25
_MIN_STEPS_TO_WARN, _WINDOW_STEPS = 10, 1000
_MIN_TOTAL_WAIT_S = 1.0
_NORMAL_CPU_WAIT_S, _NORMAL_GPU_WAIT_S = 0.01, 0.002
"""Data waits per step below these durations are normal loading overhead and never trigger the warning."""


@dataclass
class DataWaitStats:
    """Data-loading wait times, accumulated over consecutive steps since `start`."""

    start: float
    steps: int = 0
    total_s: float = 0.0
    longest_s: float = 0.0

    def is_starved(self, now: float, on_gpu: bool) -> bool:
        """Return whether loading is a bottleneck. The longest wait is ignored, as the process may have been paused."""
        overhead_s = self.steps * (_NORMAL_GPU_WAIT_S if on_gpu else _NORMAL_CPU_WAIT_S)
        threshold_s = _WARNING_WAIT_FRACTION * (now - self.start - self.longest_s)
        return self.steps >= _MIN_STEPS_TO_WARN and self.total_s - self.longest_s >= max(
            _MIN_TOTAL_WAIT_S, overhead_s, threshold_s
        )


class DataWaitTimer:
    """Measures the time that a device spends waiting for batches.

    On a GPU, a host-side wait costs nothing while kernels are queued, so the lost time is measured with CUDA events.
    Events are read only after they complete, to avoid synchronization.

    Args:
        advice: suggested fix to include in the warning; None disables the warning.
    """

    def __init__(self, device: torch.device, advice: str | None) -> None:
        self._record_event = timing_events(device)
        self._warning_advice = advice
        self._pending_events: deque[tuple[torch.Event, torch.Event]] = deque()
        self._interval_start: float | None = None
        self._waited_s = 0.0
        self._window: DataWaitStats | None = None

    @contextlib.contextmanager
    def measure(self) -> Iterator[None]:
        """Time the enclosed block as data loading."""
        start = time.perf_counter()
        if self._interval_start is None:
            self._interval_start = start
        if self._record_event is None:
            yield
            self._add_wait(time.perf_counter() - start)
        else:
            start_event = self._record_event()
            yield
            self._pending_events.append((start_event, self._record_event()))

    def end_step(self) -> None:
        """Count a step, and warn once if data loading was the bottleneck in recent steps."""
        self._read_events()
        now = time.perf_counter()
        # Start a new measurement window. This skips the first step, which is slow as it starts the DataLoader workers.
        if self._window is None or self._window.steps == _WINDOW_STEPS:
            self._window = DataWaitStats(now)
            return
        self._window.steps += 1
        if self._warning_advice and self._window.is_starved(now, on_gpu=self._record_event is not None):
            # Log the threshold and not the measured value, so that the launcher can deduplicate the workers' warnings.
            _log.warning(
                "training spends over %d%% of its time waiting for data (see the metric data_wait_fraction); %s",
                100 * _WARNING_WAIT_FRACTION,
                self._warning_advice,
            )
            self._warning_advice = None

    def pop_wait_fraction(self) -> float:
        """Return the fraction of the time since the last call that was spent waiting."""
        if self._interval_start is None:
            return 0.0
        self._read_events()
        now = time.perf_counter()
        fraction = min(1.0, self._waited_s / (now - self._interval_start))
        self._interval_start, self._waited_s = now, 0.0
        return fraction

    def _read_events(self) -> None:
        while self._pending_events and self._pending_events[0][1].query():
            start_event, end_event = self._pending_events.popleft()
            self._add_wait(start_event.elapsed_time(end_event) / 1000)

    def _add_wait(self, seconds: float) -> None:
        self._waited_s += seconds
        if self._window is not None:
            self._window.total_s += seconds
            self._window.longest_s = max(self._window.longest_s, seconds)
