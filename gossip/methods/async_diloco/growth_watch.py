"""Detects an unstable outer optimizer from exponential growth of its updates, before the weights blow up."""

from __future__ import annotations

import itertools
import statistics
from collections import deque

_PACKETS_IN_WINDOW = 4
_NUM_WINDOWS = 6
_GROWTH_THRESHOLD = 1.5
"""Training counts as unstable if the mean update magnitude keeps growing by this factor every four updates. A linear
LR warm-up grows more slowly than that after its first twelve updates."""


class UpdateGrowthMonitor:
    """Detects exponential growth in the magnitude of outer updates, including their momentum and error feedback."""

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
