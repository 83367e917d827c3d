"""Detects an unstable outer optimizer from exponential growth of its updates, before the weights blow up."""

from __future__ import annotations

import itertools
import statistics
from collections import deque

_PACKETS_IN_WINDOW = 4
_NUM_WINDOWS = 6
_GROWTH_THRESHOLD = 1.5
"""Growth factor per window that indicates instability. A linear LR warm-up stays below it after three windows."""


class UpdateGrowthMonitor:
    """Tracks the magnitude of one block's outer updates, which include the error-feedback residual and momentum."""

    def __init__(self) -> None:
        self._window: list[float] = []
        self._window_means: deque[float] = deque(maxlen=_NUM_WINDOWS)

    def detect_growth(self, size: float) -> bool:
        """Record an update's RMS magnitude, and return whether recent updates have grown exponentially."""
        self._window.append(size)
        if len(self._window) < _PACKETS_IN_WINDOW:
            return False
        self._window_means.append(statistics.fmean(self._window))
        self._window.clear()
        is_growing = all(
            later > _GROWTH_THRESHOLD * earlier > 0 for earlier, later in itertools.pairwise(self._window_means)
        )
        return is_growing and len(self._window_means) == _NUM_WINDOWS
