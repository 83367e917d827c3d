"""Decides whether the link has room for downloading the remote workers' weight snapshots."""

from collections import deque

PROBE_BYTES = 256 << 10
"""Size of the first read that measures the link. Smaller downloads are always allowed."""
MAX_PROBE_BYTES = 4 << 20
_MESSAGE_BYTES_PER_PROBE_BYTE = 100
_NEGLIGIBLE_S, _NEGLIGIBLE_FRACTION = 0.25, 0.04
"""A download may take this long, or this fraction of the time, even if training fills the link."""
_MAX_UTILIZATION = 0.6
"""Otherwise, training and the download together must leave the link idle for the rest of the time."""
_SLOWDOWN_BY_TRAINING = 3
"""A download that shares the link with training takes at most about this many times as long."""
_MAX_SPANS = 256


class SnapshotBudget:
    """Compares the duration of a download with the time that training leaves the link idle. Unlimited until `plan`.

    Messages give only a lower bound of the bandwidth, because latency dominates small ones. If that bound rules out a
    download, a few reads of growing size probe the link.

    Attributes:
        step: if set, one snapshot per worker is wanted, of this global step or later. Otherwise all new ones are.
        probe_bytes: size of the next probe, or 0 if none is needed.
        downloads_end: the time until which another host may be downloading this worker's snapshot.
    """

    def __init__(self, now: float) -> None:
        self.step: int | None = None
        self.probe_bytes = 0
        self.downloads_end = now
        self._needed_rate = self._message_rate = self._probed_rate = 0.0  # in bytes per second
        self._bytes_until_probe = 0
        self._busy_spans: deque[tuple[float, float]] = deque(maxlen=_MAX_SPANS)
        self.start_interval(now)

    def start_interval(self, now: float) -> None:
        self._interval_start = now
        self._message_bytes = 0
        self._busy_s = 0.0

    def record_message(self, nbytes: int, start_time: float, end_time: float) -> None:
        """Count a download for training. Time that it shares with earlier downloads counts only once."""
        self._message_bytes += nbytes
        self._bytes_until_probe -= nbytes
        counted_s = 0.0
        while self._busy_spans and self._busy_spans[-1][1] > start_time:
            span_start, span_end = self._busy_spans.pop()
            counted_s += span_end - span_start
            start_time = min(start_time, span_start)
        self._busy_spans.append((start_time, end_time))
        self._busy_s += end_time - start_time - counted_s

    def record_probe(self, nbytes: int, seconds: float) -> None:
        self._probed_rate = nbytes / seconds
        self._bytes_until_probe = _MESSAGE_BYTES_PER_PROBE_BYTE * nbytes
        is_inconclusive = self._probed_rate < self._needed_rate and seconds < _NEGLIGIBLE_S
        self.probe_bytes = 4 * self.probe_bytes if is_inconclusive and self.probe_bytes < MAX_PROBE_BYTES else 0

    def plan(self, nbytes: int, now: float, step: int | None, lifetime: float) -> None:
        """Decide on a download of `nbytes`, assuming that the next interval between two calls is like the last one.

        Args:
            lifetime: the fraction of the interval after which the workers overwrite their snapshots.
        """
        interval_s = now - self._interval_start
        if self._busy_s:
            self._message_rate = self._message_bytes / self._busy_s
        negligible_rate = nbytes / max(_NEGLIGIBLE_S, _NEGLIGIBLE_FRACTION * lifetime * interval_s)
        shared_rate = (self._message_bytes + nbytes / lifetime) / (_MAX_UTILIZATION * interval_s)
        self._needed_rate = min(negligible_rate, shared_rate) if nbytes > PROBE_BYTES else 0.0
        needs_probe = self._message_rate < self._needed_rate and self._bytes_until_probe <= 0
        self.probe_bytes = PROBE_BYTES if needs_probe else 0
        self.step = step
        # On a link that is slower than needed, there is no download.
        slowest_rate = max(self._message_rate, self._probed_rate, self._needed_rate)
        self.downloads_end = now + (_SLOWDOWN_BY_TRAINING * nbytes / slowest_rate if self._needed_rate else 0.0)
        self.start_interval(now)

    def lift(self) -> None:
        """Allow all downloads until the next `plan`."""
        self._needed_rate = 0.0

    @property
    def is_exceeded(self) -> bool:
        return not self.probe_bytes and max(self._message_rate, self._probed_rate) < self._needed_rate
