"""Measures how long training waits for its batches, and warns if data loading is the bottleneck."""

import contextlib
import logging
import time
from dataclasses import dataclass

import torch

from gosgd.gossip.communication.recorder import Recorder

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
    """Follows the data time of a `Recorder`. That is its own, unless `recorder` is replaced before the first step.

    Args:
        advice: suggested fix to include in the warning; None disables the warning.
    """

    def __init__(self, device: torch.device, advice: str | None) -> None:
        self.recorder = Recorder()
        self.recorder.start(time.monotonic(), device)
        self._on_gpu = device.type != "cpu"
        self._warning_advice = advice
        self._total_s = 0.0
        self._interval_start: float | None = None
        self._waited_s = 0.0
        self._window: DataWaitStats | None = None

    def measure(self) -> contextlib.AbstractContextManager[None]:
        """Time the enclosed block as data loading."""
        if self._interval_start is None:
            self._interval_start = time.perf_counter()
        return self.recorder.during("data")

    def end_step(self) -> None:
        """Count a step, and warn once if data loading was the bottleneck in recent steps."""
        self._read_events()
        now = time.perf_counter()
        # Start a new measurement window. This skips the first step, which is slow as it starts the DataLoader workers.
        if self._window is None or self._window.steps == _WINDOW_STEPS:
            self._window = DataWaitStats(now)
            return
        self._window.steps += 1
        if self._warning_advice and self._window.is_starved(now, self._on_gpu):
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
        self.recorder.update()
        seconds = self.recorder.seconds["data"] - self._total_s
        self._total_s += seconds
        self._waited_s += seconds
        if self._window is not None:
            self._window.total_s += seconds
            self._window.longest_s = max(self._window.longest_s, seconds)
