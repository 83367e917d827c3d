"""Measures how long a rank spends loading data in each step."""

import time


class DataTime:
    """Measures the time spent waiting for a `DataLoader` or, in a step without one, the gaps before forward passes."""

    def __init__(self) -> None:
        self._in_loader_s = self._before_passes_s = 0.0
        self._idle_since: float | None = None

    def note_loading(self, seconds: float) -> None:
        self._in_loader_s += seconds

    def end_computation(self) -> None:
        """Start timing the gap between a backward pass or an update and the next forward pass."""
        self._idle_since = time.perf_counter()

    def begin_forward(self) -> None:
        """Stop timing the gap that `end_computation` started."""
        if self._idle_since is not None:
            self._before_passes_s += time.perf_counter() - self._idle_since
            self._idle_since = None

    @property
    def seconds(self) -> float:
        return self._in_loader_s or self._before_passes_s

    def restart(self) -> None:
        """Reset the measured time for the next step."""
        self._in_loader_s = self._before_passes_s = 0.0
