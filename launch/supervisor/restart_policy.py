"""Number and delay of the restarts of a process that fails.

Only consecutive failures count, because a long job on preemptible machines may lose its workers many times. The count
starts again after a process has run for a minute, if the job is then further than at any earlier failure. Without this
condition, a job in which the user's code always fails at the same step would never end.
"""

from __future__ import annotations

SETTLED_S = 60.0
_LONGEST_S = 8.0


class RestartPolicy:
    """The restarts of one process.

    Args:
        restarts: number allowed in a row (`run.restarts`).
    """

    def __init__(self, restarts: int) -> None:
        self._restarts = restarts
        self._failures = 0
        self._started = 0.0
        self._farthest = -1

    def started(self, now: float) -> None:
        """Record the start of the process, in seconds of a monotonic clock."""
        self._started = now

    def failed(self, now: float, step: int, killed_in_training: bool = False) -> float | None:
        """Record a failure of the process.

        Args:
            killed_in_training: whether a signal has ended a process that made steps. The delay is for causes that need
                time to pass, such as a busy file system. This process had none, so it is restarted at once.

        Returns:
            Seconds until the restart: 0 at first, then 1, 2, 4, 8, 8 ...; None if no restart is left.
        """
        if now - self._started >= SETTLED_S and step > self._farthest:
            self._failures = 0
        self._farthest = max(self._farthest, step)
        self._failures += 1
        if self._failures > self._restarts:
            return None
        if self._failures == 1 or killed_in_training:
            return 0.0
        return min(_LONGEST_S, 2.0 ** min(self._failures - 2, 10))

    @property
    def used(self) -> str:
        """Number of the next restart, for messages."""
        return f"restart {self._failures} of {self._restarts}"
