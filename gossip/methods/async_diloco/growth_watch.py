"""Notices that the base swings ever further, which the weights show only much later, or never."""

from __future__ import annotations

import itertools
import statistics
from collections import deque

_PACKETS_IN_WINDOW = 4
_WINDOWS = 6
_GROWTH = 1.5
"""From each window to the next. A warm-up of the learning rate is linear, and grows less after its third window."""


class GrowthWatch:
    """Follows the size of the packets of one block. They contain its residual and its momentum."""

    def __init__(self) -> None:
        self._window: list[float] = []
        self._sizes: deque[float] = deque(maxlen=_WINDOWS)

    def grows(self, size: float) -> bool:
        """Take the root mean square of a packet, and return whether the packets have lately grown exponentially."""
        self._window.append(size)
        if len(self._window) < _PACKETS_IN_WINDOW:
            return False
        self._sizes.append(statistics.fmean(self._window))
        self._window.clear()
        growing = all(later > _GROWTH * earlier > 0 for earlier, later in itertools.pairwise(self._sizes))
        return growing and len(self._sizes) == _WINDOWS
