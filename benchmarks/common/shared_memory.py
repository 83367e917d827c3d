"""Job directories of a benchmark's exchanges, and counters that its processes share."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory, map_file


@contextmanager
def job_directories(count: int, workers: int) -> Iterator[list[ShmDirectory]]:
    """Create `count` job directories for `workers` founders each, one per exchange; remove them at the end."""
    with ExitStack() as stack:
        made = []
        for _ in range(count):
            directory = ShmDirectory.create(workers, workers)
            stack.callback(directory.remove)
            made.append(directory)
        yield made


class SharedCounters:
    """64-bit counters in shared memory, through which workers without a barrier report their progress.

    Each counter has one writer.

    Args:
        path: file of the counters; the first process creates it.
        count: number of counters.
    """

    def __init__(self, path: Path, count: int) -> None:
        with path.open("ab") as file:
            os.posix_fallocate(file.fileno(), 0, 8 * count)
        self._words = memoryview(map_file(path, 8 * count)).cast("Q")

    def __getitem__(self, index: int) -> int:
        return self._words[index]

    def __setitem__(self, index: int, value: int) -> None:
        self._words[index] = value

    def increment(self, index: int) -> int:
        """Increment a counter and return its value; only its writer may call this."""
        self._words[index] += 1
        return self._words[index]

    def reached(self, value: int) -> bool:
        """Return whether every counter is at least `value`."""
        return min(self._words) >= value
