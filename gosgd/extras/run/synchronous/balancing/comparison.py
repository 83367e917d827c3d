"""The time that the steps of a job would have taken with equal parts, as under torchrun."""

from __future__ import annotations

import math
from collections import deque
from statistics import fmean, stdev

_STEPS, _MEASUREMENTS = 3, 256
_LARGEST_ERROR = 0.05
_SHORTEST_STEP_S = 0.15
"""Steps with equal parts contain some milliseconds of gosgd's own work, which torchrun would not need."""


class Comparison:
    """Estimates torchrun's time, by giving each step with moved work the duration of the last equal steps."""

    def __init__(self) -> None:
        self._equal: deque[float] = deque(maxlen=_STEPS)
        self._measurements: deque[list[float]] = deque(maxlen=_MEASUREMENTS)
        self._moved: deque[tuple[int, float]] = deque(maxlen=2)
        self._seconds = 0.0
        self._is_complete = True

    def add(self, step_s: float, has_moved: bool) -> None:
        """Add a step to the estimate. One with equal parts also serves as a measurement."""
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
        """Return the time of all steps, or None if no work has moved or the measurements do not agree."""
        if len(self._measurements) < 2 or not self._is_complete:
            return None
        means, steps = list(map(fmean, self._measurements)), [one for times in self._measurements for one in times]
        error_s = max(2 * stdev(times) / math.sqrt(len(times)) for times in (means, steps))
        # After the last measurement, a change of the speeds shows only in the steps with moved work.
        before_s, after_s = (seconds / count for count, seconds in self._moved)
        is_steady = max(error_s / fmean(means), abs(after_s / before_s - 1)) <= _LARGEST_ERROR
        return self._seconds if is_steady and fmean(means) >= _SHORTEST_STEP_S else None
