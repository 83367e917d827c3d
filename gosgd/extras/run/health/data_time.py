"""The time that a rank spends on its data."""

from __future__ import annotations

import time


class DataTime:
    """Measures the waits for a `DataLoader`. In a step without one, it takes the time before the forward passes."""

    def __init__(self) -> None:
        self._in_loader_s = self._before_passes_s = 0.0
        self._idle_since: float | None = None

    def note_loading(self, seconds: float) -> None:
        """Add the time in which a loader has made a batch."""
        self._in_loader_s += seconds

    def end_computation(self) -> None:
        """Start timing the gap between a backward pass or an update and the next forward pass."""
        self._idle_since = time.perf_counter()

    def begin_forward(self) -> None:
        """Add the time since `end_computation` to the time before forward passes."""
        if self._idle_since is not None:
            self._before_passes_s += time.perf_counter() - self._idle_since
            self._idle_since = None

    @property
    def seconds(self) -> float:
        """The time spent on data since `restart`."""
        return self._in_loader_s or self._before_passes_s

    def restart(self) -> None:
        """Reset the measured time for the next step."""
        self._in_loader_s = self._before_passes_s = 0.0
