"""Estimates how long a job's steps would have taken with an even split, as under torchrun."""

from __future__ import annotations

import math
from collections import deque
from statistics import fmean, stdev

_STEPS_PER_MEASUREMENT, _MAX_MEASUREMENTS = 3, 256
_MAX_RELATIVE_ERROR = 0.05
_SHORTEST_STEP_S = 0.15
"""No estimate is given for shorter steps, because gosgd's own overhead of a few milliseconds would distort it."""


class Comparison:
    """Estimates torchrun's time by replacing each load-balanced step's duration with that of the latest even split."""

    def __init__(self) -> None:
        self._equal: deque[float] = deque(maxlen=_STEPS_PER_MEASUREMENT)
        self._measurements: deque[list[float]] = deque(maxlen=_MAX_MEASUREMENTS)
        self._moved: deque[tuple[int, float]] = deque(maxlen=2)
        self._seconds = 0.0
        self._is_complete = True

    def add(self, step_s: float, has_moved: bool) -> None:
        """Add a step to the estimate. A step with an even split also serves as a baseline measurement."""
        if not has_moved:
            self._equal.append(step_s)
            self._seconds += step_s
            return
        if self._equal:
            self._measurements.append(list(self._equal))
            self._equal.clear()
            self._moved.append((0, 0.0))
        if not self._measurements:
            self._is_complete = False
            return
        steps, seconds = self._moved[-1]
        self._moved[-1] = steps + 1, seconds + step_s
        self._seconds += fmean(self._measurements[-1])

    def equal_seconds(self) -> float | None:
        """Return the estimated total time with an even split, or None if no reliable estimate is possible."""
        if len(self._measurements) < 2 or not self._is_complete:
            return None
        means, steps = list(map(fmean, self._measurements)), [one for times in self._measurements for one in times]
        error_s = max(2 * stdev(times) / math.sqrt(len(times)) for times in (means, steps))
        # A speed change since the last even-split measurement is visible only in the load-balanced steps.
        before_s, after_s = (seconds / count for count, seconds in self._moved)
        is_steady = max(error_s / fmean(means), abs(after_s / before_s - 1)) <= _MAX_RELATIVE_ERROR
        return self._seconds if is_steady and fmean(means) >= _SHORTEST_STEP_S else None
