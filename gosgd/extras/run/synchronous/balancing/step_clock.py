"""The speed of a rank of a script."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

import torch

from gosgd.extras.run.collectives.call import CPU
from gosgd.extras.run.health.data_time import DataTime
from gosgd.gossip.methods.balanced_sync.work_timer import WorkTimer


class StepClock:
    """Measures a rank's own work between two all-reduces: all but its waits for other ranks.

    Attributes:
        is_timed: False if the time since the last sum has more in it than a step.
        data: the part of the work that is for data.
    """

    def __init__(self) -> None:
        self._pauses = 0
        self.data = DataTime()
        self.measure_on(CPU)

    def measure_on(self, device: torch.device) -> None:
        """Replace the timer by one for a device. The current step is then not timed."""
        self._timer = WorkTimer(device)
        self._began_at = time.perf_counter()
        self.is_timed = False
        self._timer.start()

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Leave the time of a block out."""
        is_measured = self.is_timed and not self._pauses
        self._pauses += 1
        if is_measured:
            self._timer.stop()
        try:
            yield
        finally:
            self._pauses -= 1
            if is_measured:
                self._timer.start()

    def seconds(self) -> tuple[float, float]:
        """Return the time of the work so far, or 0 if it is not timed, and the whole time. Call it in a pause."""
        return self._timer.seconds() if self.is_timed else 0.0, time.perf_counter() - self._began_at

    def restart(self, is_timed: bool = True) -> None:
        """Reset all times for the next step."""
        self._began_at, self.is_timed = time.perf_counter(), is_timed
        self.data.restart()
        self._timer.reset()
        self._timer.start()
