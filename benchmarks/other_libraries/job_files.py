"""Files that the benchmark and the workers of a job share in the job's folder.

The step log is memory-mapped with one writer per row, so the entries of a killed worker remain.
"""

import json
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt

_TASK = "task.json"
_PHASES = "phases"
_STEPS = "steps"
MODEL = "model.pt"
DATA = "data.npz"

Steps = npt.NDArray[np.float64]
"""Steps of a worker, one per row: end of the step in seconds of the monotonic clock, training loss."""


@dataclass(frozen=True)
class Task:
    """Settings of a job.

    Attributes:
        module: module of the engine in `benchmarks.other_libraries.engines`.
        variant: engine within the module.
        slowed: duration of a step of the last worker relative to the others.
        steps: training steps of worker 0. An engine whose workers do not wait for each other makes `alone` steps, which
            take about as long as `steps` of an engine that waits for the slow worker.
        killed_at: step of the last worker after which it is killed; 0 disables this.
        pairs: number of turns between the loop without exchange and the engine after training.
        turn: steps per turn.
    """

    module: str
    variant: str
    needs_server: bool
    workers: int
    batch_size: int
    learning_rate: float
    period: int
    steps: int
    slowed: float = 1.0
    killed_at: int = 0
    pairs: int = 0
    turn: int = 0

    @property
    def alone(self) -> int:
        """Steps of worker 0 if it does not wait for others."""
        return round(self.steps * self.slowed)

    @property
    def rows(self) -> int:
        """Maximum number of logged steps per worker."""
        return 4 * self.alone

    def write(self, folder: Path) -> None:
        """Write the task and an empty step log."""
        (folder / _TASK).write_text(json.dumps(asdict(self)))
        np.zeros((self.workers, 2), np.int64).tofile(folder / _PHASES)
        np.zeros((self.workers, self.rows, 2)).tofile(folder / _STEPS)

    @classmethod
    def read(cls, folder: Path) -> Task:
        """Read the task in a folder."""
        return cls(**json.loads((folder / _TASK).read_text()))


class StepLog:
    """Phases and steps of all workers of a job."""

    def __init__(self, folder: Path, task: Task) -> None:
        self._phases = np.memmap(folder / _PHASES, np.int64, "r+", shape=(task.workers, 2))
        self._steps = np.memmap(folder / _STEPS, np.float64, "r+", shape=(task.workers, task.rows, 2))

    def full(self, rank: int) -> bool:
        """Whether the log of a worker is full."""
        return bool(self._phases[rank, 1] == self._steps.shape[1])

    def record(self, rank: int, loss: float) -> None:
        """Log a step of a worker."""
        at = self._phases[rank, 1]
        self._steps[rank, at] = time.monotonic(), loss
        self._phases[rank, 1] = at + 1

    def count(self, rank: int) -> int:
        """Number of logged steps of a worker."""
        return int(self._phases[rank, 1])

    def steps(self, rank: int) -> Steps:
        """Logged steps of a worker."""
        return np.array(self._steps[rank, : self.count(rank)])

    def reach(self, rank: int, phase: int) -> None:
        """Log that a worker has reached a phase."""
        self._phases[rank, 0] = phase

    def reached(self, phase: int) -> bool:
        """Whether all workers have reached a phase."""
        return bool(self._phases[:, 0].min() >= phase)

    def barrier(self, rank: int, phase: int, meanwhile: Callable[[], object] = lambda: time.sleep(0.001)) -> None:
        """Wait until all workers have reached a phase; the benchmark stops a job that waits too long."""
        self.reach(rank, phase)
        while not self.reached(phase):
            meanwhile()
