"""Lets the asynchronous workers of a host take each other's batches, so that a straggler leaves none unused."""

import os
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import count
from pathlib import Path

_RECORD = struct.Struct("=iiq")
"""A claim is (rank, generation, 0). With the rank `_NOBODY`, the last number is the first batch that may be claimed."""
_NOBODY = -1
_LEADER_TIMEOUT_S = 30.0
_POLL_S = 0.001


class BatchPool:
    """Gives each of the consecutively numbered batches of a host to the first worker that asks for one.

    Workers append their claims to one file, and the place of a claim is the number of its batch. Appending is atomic,
    so there is no lock that a stopped or killed worker could hold, and all processes of a worker read the same numbers.

    Args:
        ranks: the workers whose shares of each epoch are in the pool.
        worker: the rank and generation of this worker.
        wait_for_turn: orders the claims in simulated time. None in all but the first process of a worker.
    """

    def __init__(
        self, path: Path, ranks: Sequence[int], worker: tuple[int, int], wait_for_turn: Callable[[], None] | None
    ) -> None:
        self.ranks, self.rank = ranks, worker[0]
        self._path, self._worker, self._wait_for_turn = path, worker, wait_for_turn
        self._follows_leader = wait_for_turn is None
        self._lock = threading.RLock()  # a loop may prefetch in a thread
        self._bytes_read = self._claimed = 0
        self._unused: deque[int] = deque()
        self._used = self._used_before_step = 0
        self._demand = 1  # the batches that the last step has asked for, including those that it has prefetched
        path.touch(0o600)

    def numbers(self) -> Iterator[int]:
        """Yield this worker's batches, beginning with the first unused one. The caller may read ahead of `use`."""
        for index in count(self._used):
            with self._lock:
                self._demand = max(self._demand, index + 1 - self._used_before_step)
                self._hold(index + 1 - self._used)
                number = self._unused[index - self._used]
            yield number

    def use(self) -> None:
        with self._lock:
            self._unused.popleft()
            self._used += 1

    def begin_step(self) -> None:
        """Claim what the step will probably need, so that it need not wait for its turn in simulated time."""
        with self._lock:
            self._hold(self._demand)
            self._used_before_step, self._demand = self._used, 0

    def state(self) -> tuple[int, list[int]]:
        """Return how many batches all workers have claimed, and those of this worker that it has not used."""
        with self._lock:
            self._read()
            return self._claimed, list(self._unused)

    def restore(self, claimed: int, unused: Sequence[int] = ()) -> None:
        """Continue after `claimed` batches, or later if the checkpoint of another worker is newer."""
        self._append(_NOBODY, 0, claimed)
        self._unused = deque(unused)

    def _hold(self, batches: int) -> None:
        deadline = time.monotonic() + _LEADER_TIMEOUT_S
        while len(self._unused) < batches:
            self._read()
            if len(self._unused) >= batches:
                return
            if self._follows_leader:  # unless the loop draws more batches in this process than in the first
                self._follows_leader = time.monotonic() < deadline
                time.sleep(_POLL_S)
                continue
            if self._wait_for_turn is not None and threading.current_thread() is threading.main_thread():
                self._wait_for_turn()
            self._append(*self._worker, 0)

    def _append(self, *record: int) -> None:
        with self._path.open("ab", buffering=0) as file:
            file.write(_RECORD.pack(*record))

    def _read(self) -> None:
        with self._path.open("rb", buffering=0) as file:
            size = os.fstat(file.fileno()).st_size - self._bytes_read
            records = os.pread(file.fileno(), size - size % _RECORD.size, self._bytes_read)
        self._bytes_read += len(records)
        for rank, generation, first in _RECORD.iter_unpack(records):
            if (rank, generation) == self._worker:
                self._unused.append(self._claimed)
            self._claimed = max(self._claimed, first) if rank == _NOBODY else self._claimed + 1
