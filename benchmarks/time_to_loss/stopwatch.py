"""The time of a run whose workers are threads or processes."""

from __future__ import annotations

import multiprocessing
import time
from collections.abc import Callable


class Stopwatch:
    """Measures from the first step of any worker to the last step of all. Forked processes share it.

    Args:
        slow_down: is called with a rank and True before the worker's first step, and with False after its last one. So
            the initial weights and the final model do not pass a slow link.
    """

    def __init__(self, workers: int, slow_down: Callable[[int, bool], None] = lambda rank, on: None) -> None:
        self._began = multiprocessing.RawArray("d", workers)
        self._ended = multiprocessing.RawArray("d", workers)
        self._slow_down = slow_down

    def start(self, rank: int) -> None:
        """Call this before the first step of a worker. After a restart it changes nothing."""
        if not self._began[rank]:
            self._slow_down(rank, True)
            self._began[rank] = time.monotonic()

    def stop(self, rank: int) -> None:
        """Call this when the GPU of a worker has completed its last step."""
        self._ended[rank] = time.monotonic()
        self._slow_down(rank, False)

    def elapsed(self) -> float:
        """Return the seconds since the first step, or 0 before it."""
        now = time.monotonic()
        return float(now - min(filter(None, self._began), default=now))

    @property
    def stopped(self) -> bool:
        """Whether a worker has made its last step."""
        return any(self._ended)

    @property
    def seconds(self) -> float:
        """Duration of the finished run."""
        return float(max(self._ended) - min(self._began))
