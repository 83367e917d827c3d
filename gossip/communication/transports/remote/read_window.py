"""Flow control for reads: limits the requested bytes to a little more than the bandwidth-delay product.

Loss-based TCP, such as CUBIC, fills the queue of a slow link with whatever it is given. Announcements, read requests
and TCP's acknowledgements then wait behind the weights, while the links that they would set to work stand idle.
"""

from __future__ import annotations

from collections import deque

_MIN_BYTES = 32 << 10
_MAX_ROUND_TRIPS = 8
"""The window has a fixed part that finishes a read in this many round trips. Other traffic thus cannot starve it, and
connections that share a link tend to equal shares."""
_ROUND_TRIP_GAIN, _SLACK_S = 1.25, 0.02
"""The excess over the bandwidth-delay product, which lets the window grow and covers both sides' polling intervals."""
_HISTORY_SIZE = 32


class ReadWindow:
    """Estimates a connection's bandwidth-delay product from its highest rate and shortest round trip, as BBR does."""

    def __init__(self) -> None:
        self._rates: deque[float] = deque(maxlen=_HISTORY_SIZE)
        self._round_trips: deque[float] = deque(maxlen=_HISTORY_SIZE)

    def observe(self, nbytes: int, bytes_ahead: int, seconds: float) -> None:
        """Record the duration of a request that was sent while `bytes_ahead` were in flight."""
        self._rates.append((bytes_ahead + nbytes) / seconds)
        if not bytes_ahead:
            self._round_trips.append(seconds)

    def size(self, read_bytes: int) -> int:
        """Return the bytes that may be in flight during a read of `read_bytes`."""
        delay_s = _ROUND_TRIP_GAIN * min(self._round_trips, default=0.0) + _SLACK_S
        return max(_MIN_BYTES, read_bytes // _MAX_ROUND_TRIPS) + int(max(self._rates, default=0.0) * delay_s)
