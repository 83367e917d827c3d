"""Times each step of a script's rank, to measure the rank's speed."""

import contextlib
import time
from collections.abc import Iterator

import torch

from gosgd.extras.run.collectives.call import CPU
from gosgd.extras.run.health.data_time import DataTime
from gosgd.gossip.methods.balanced_sync.work_timer import WorkTimer


class StepClock:
    """Measures a rank's working time between two all-reduces, excluding waits for other ranks.

    Attributes:
        is_timed: False if the time since the last all-reduce includes more than a normal step, such as an evaluation.
        data: measures the part of the working time that is spent on data loading.
    """

    def __init__(self) -> None:
        self._pauses = 0
        self.data = DataTime()
        self.measure_on(CPU)

    def measure_on(self, device: torch.device) -> None:
        """Switch to a timer for `device`. The current step is then not timed."""
        self._timer = WorkTimer(device)
        self._began_at = time.perf_counter()
        self.is_timed = False
        self._timer.start()

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Exclude the time spent in this context from the working time."""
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
        """Return the working time (0 if the step is not timed) and the elapsed time. Call this inside `paused`."""
        return self._timer.seconds() if self.is_timed else 0.0, time.perf_counter() - self._began_at

    def restart(self, is_timed: bool = True) -> None:
        self._began_at, self.is_timed = time.perf_counter(), is_timed
        self.data.restart()
        self._timer.reset()
        self._timer.start()
