"""Logs the progress and the estimated remaining time of a replay."""

import time
from collections.abc import Callable
from typing import NamedTuple

from gosgd.utils.durations import format_duration

_SHORTEST_PAUSE_S, _LONGEST_PAUSE_S = 5.0, 60.0


class _ProgressSample(NamedTuple):
    """The time and replay position of the last progress message, and the time at which the next one is due."""

    at: float
    position: int
    next_at: float


class ReplayProgress:
    """Estimates the remaining time of a replay from its speed since the last progress message."""

    def __init__(self, log: Callable[[str], None]) -> None:
        self._log = log
        self._samples: dict[int, _ProgressSample] = {}

    def update(self, rank: int, position: int, goal: Callable[[], int]) -> None:
        """Log the progress if a message is due. `position` and `goal()` are encoded as `LoopPosition.number`."""
        now, last = time.monotonic(), self._samples.get(rank)
        if last is None or position < last.position:  # the rank has been restarted again
            self._samples[rank] = _ProgressSample(now, position, now + _SHORTEST_PAUSE_S)
        elif now >= last.next_at and last.position < position < (end := goal()):
            left_s = (end - position) * (now - last.at) / (position - last.position)
            pause_s = min(max(left_s / 10, _SHORTEST_PAUSE_S), _LONGEST_PAUSE_S)
            self._samples[rank] = _ProgressSample(now, position, now + pause_s)
            left = format_duration(round(left_s))
            self._log(f"rank {rank} has replayed {position / end:.0%} of its steps; expected time left: {left}")

    def clear(self) -> None:
        self._samples.clear()
