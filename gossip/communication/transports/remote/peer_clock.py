"""Relates a remote worker's clock to the local one, from the timestamps of status updates, as NTP does."""

from __future__ import annotations

import math

_MAX_DRIFT = 1e-4
"""Bound on the relative speed difference of two hosts' clocks."""


class PeerClock:
    """Estimates the clock offset and the latency from the fastest updates, which did not wait in a queue.

    Attributes:
        offset_s: the local arrival time of such an update minus its timestamp; infinite before the first update.
        round_trip_s: 0 until updates have passed in both directions.
    """

    def __init__(self) -> None:
        self.offset_s = math.inf
        self.round_trip_s = 0.0
        self._observed_at = 0.0

    def observe(self, sent_at: float, peer_offset_s: float, now: float) -> None:
        """Process an update's timestamp, and the `offset_s` that the peer has measured in the other direction."""
        self.offset_s = min(now - sent_at, self.offset_s + _MAX_DRIFT * (now - self._observed_at))
        self._observed_at = now
        if peer_offset_s < math.inf:
            self.round_trip_s = self.offset_s + peer_offset_s

    def lead(self) -> float | None:
        """Return how far the peer's clock is ahead, or None before its first update."""
        return self.round_trip_s / 2 - self.offset_s if self.offset_s < math.inf else None

    def transfer_end(self, now: float, is_eager: bool = False) -> float:
        """Return when, on the peer's clock, a download that completes `now` would have ended without latency.

        A download pays the latency three times: for the announcement, the read request and the data. An eager
        message pays it once.
        """
        return now - self.offset_s - (0.0 if is_eager else self.round_trip_s)
