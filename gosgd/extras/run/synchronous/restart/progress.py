"""Tells the user how far a replay has come, and how long it will still take."""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import timedelta
from typing import NamedTuple

_SHORTEST_PAUSE_S, _LONGEST_PAUSE_S = 5.0, 60.0


class _ProgressSample(NamedTuple):
    """The position of a replay at its last line, and the time of its next line."""

    at: float
    position: int
    next_at: float


class ReplayProgress:
    """Estimates the remaining time of a replay from its speed since the last line."""

    def __init__(self, log: Callable[[str], None]) -> None:
        self._log = log
        self._samples: dict[int, _ProgressSample] = {}

    def update(self, rank: int, position: int, goal: Callable[[], int]) -> None:
        """Log a line if one is due. `position` and the result of `goal` are a `LoopPosition.number`."""
        now, last = time.monotonic(), self._samples.get(rank)
        if last is None or position < last.position:  # the rank has been restarted again
            self._samples[rank] = _ProgressSample(now, position, now + _SHORTEST_PAUSE_S)
        elif now >= last.next_at and last.position < position < (end := goal()):
            left_s = (end - position) * (now - last.at) / (position - last.position)
            pause_s = min(max(left_s / 10, _SHORTEST_PAUSE_S), _LONGEST_PAUSE_S)
            self._samples[rank] = _ProgressSample(now, position, now + pause_s)
            left = timedelta(seconds=round(left_s))
            self._log(f"rank {rank} has replayed {position / end:.0%} of its steps; expected time left: {left}")

    def clear(self) -> None:
        """Forget all replays, because they have ended."""
        self._samples.clear()
