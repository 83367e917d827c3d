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
        """Take note of the end of a backward pass or of an update."""
        self._idle_since = time.perf_counter()

    def begin_forward(self) -> None:
        """Take note of a forward pass."""
        if self._idle_since is not None:
            self._before_passes_s += time.perf_counter() - self._idle_since
            self._idle_since = None

    @property
    def seconds(self) -> float:
        """The time since `restart`."""
        return self._in_loader_s or self._before_passes_s

    def restart(self) -> None:
        """Begin the time of another step."""
        self._in_loader_s = self._before_passes_s = 0.0
