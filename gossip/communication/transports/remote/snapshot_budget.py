"""Decides whether the link has room for downloading the remote workers' weight snapshots."""

from __future__ import annotations

import math
from collections import deque

PROBE_BYTES = 256 << 10
"""Size of the read that measures a link on which no message has arrived. Smaller downloads are always allowed."""
_NEGLIGIBLE_S, _NEGLIGIBLE_FRACTION = 0.25, 0.04
"""A download may take this long, or this fraction of the time, even if training fills the link."""
_MAX_UTILIZATION = 0.6
"""Otherwise, training and the download together must leave the link idle for the rest of the time."""
_MAX_SPANS = 256


class SnapshotBudget:
    """Compares the duration of a download with the time that training leaves the link idle. Unlimited until `plan`.

    Attributes:
        step: if set, one snapshot per worker is wanted, of this global step or later. Otherwise all new ones are.
    """

    def __init__(self, now: float) -> None:
        self.step: int | None = None
        self._needed_bytes = 0
        self._available_s = math.inf
        self._bytes_per_s: float | None = None
        self._busy_spans: deque[tuple[float, float]] = deque(maxlen=_MAX_SPANS)
        self.start_interval(now)

    def start_interval(self, now: float) -> None:
        self._interval_start = now
        self._message_bytes = 0
        self._busy_s = 0.0

    def record_message(self, nbytes: int, start_time: float, end_time: float) -> None:
        """Count a download for training. Time that it shares with earlier downloads counts only once."""
        self._message_bytes += nbytes
        counted_s = 0.0
        while self._busy_spans and self._busy_spans[-1][1] > start_time:
            span_start, span_end = self._busy_spans.pop()
            counted_s += span_end - span_start
            start_time = min(start_time, span_start)
        self._busy_spans.append((start_time, end_time))
        self._busy_s += end_time - start_time - counted_s

    def record_probe(self, nbytes: int, seconds: float) -> None:
        self._bytes_per_s = nbytes / seconds

    def plan(self, nbytes: int, now: float, step: int | None, lifetime: float) -> None:
        """Decide on a download of `nbytes`, assuming that the next interval between two calls is like the last one.

        Args:
            lifetime: the fraction of the interval after which the workers overwrite their snapshots.
        """
        interval_s = now - self._interval_start
        spare_s = max(_NEGLIGIBLE_FRACTION * interval_s, _MAX_UTILIZATION * interval_s - self._busy_s)
        if self._busy_s:
            self._bytes_per_s = self._message_bytes / self._busy_s
        self._needed_bytes, self._available_s = nbytes, max(_NEGLIGIBLE_S, lifetime * spare_s)
        self.step = step
        self.start_interval(now)

    def lift(self) -> None:
        """Allow all downloads until the next `plan`."""
        self._needed_bytes = 0

    @property
    def needs_probe(self) -> bool:
        return self._bytes_per_s is None and self._needed_bytes > PROBE_BYTES

    @property
    def is_exceeded(self) -> bool:
        rate = self._bytes_per_s
        return rate is not None and self._needed_bytes > max(PROBE_BYTES, rate * self._available_s)
