"""Restart limit and exponential backoff for a failed process.

Only consecutive failures count, because a long job on preemptible machines may lose its workers many times. The count
resets if the process ran for a minute and training got further than at any earlier failure. Requiring progress keeps
user code that always fails at the same step from being restarted forever.
"""

from __future__ import annotations

STABLE_UPTIME_S = 60.0
_MAX_BACKOFF_S = 8.0


class RestartPolicy:
    """Tracks one process's failures, allowing up to `restarts` consecutive restarts."""

    def __init__(self, restarts: int) -> None:
        self._restarts = restarts
        self._failure_count = 0
        self._start_time = 0.0
        self._max_failure_step = -1

    def started(self, now: float) -> None:
        """Record the process's start time, from `time.monotonic()`."""
        self._start_time = now

    def failed(self, now: float, step: int, killed_in_training: bool = False) -> float | None:
        """Record a failure of the process.

        Args:
            killed_in_training: whether a signal killed the process after it had taken steps. This skips the backoff,
                which is meant for transient problems such as a busy file system.

        Returns:
            Seconds until the restart: 0 at first, then 1, 2, 4, 8, 8 ...; None if no restart is left.
        """
        if now - self._start_time >= STABLE_UPTIME_S and step > self._max_failure_step:
            self._failure_count = 0
        self._max_failure_step = max(self._max_failure_step, step)
        self._failure_count += 1
        if self._failure_count > self._restarts:
            return None
        if self._failure_count == 1 or killed_in_training:
            return 0.0
        return min(_MAX_BACKOFF_S, 2.0 ** min(self._failure_count - 2, 10))

    @property
    def restart_label(self) -> str:
        """The restart count for messages, such as `restart 1 of 3`."""
        return f"restart {self._failure_count} of {self._restarts}"
