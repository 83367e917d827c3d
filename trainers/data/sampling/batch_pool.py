"""Lets the asynchronous workers of a host take each other's batches, so that a straggler leaves none unused."""

import os
import struct
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from itertools import count
from pathlib import Path
from typing import TypedDict

_RECORD = struct.Struct("=iiiqq")
"""An event, the rank and generation of its process, and two arguments."""
_CLAIM, _SKIP_TO, _KEEP, _GIVE, _ADOPT, _ROLL_BACK = range(6)
_RECENT_BATCHES = 256
"""Kept batches that are remembered per rank. The workers' checkpoints of one moment lie only a few steps apart."""
_LEADER_TIMEOUT_S = 30.0
_POLL_S = 0.001

Process = tuple[int, int]


class PoolRecord(TypedDict):
    """What a checkpoint stores about a pool. The lists of lists have an entry for each of the pool's ranks."""

    claimed: int
    unused: list[int]  # of the worker that saves
    pending: list[list[int]]
    recent: list[list[int]]


class BatchPool:
    """Gives each of the consecutively numbered batches of a host to the first worker that asks for one.

    Workers append their claims to one file, and the place of a claim is the number of its batch. Appending is atomic,
    so there is no lock that a stopped or killed worker could hold, and all processes of a worker read the same numbers.

    A claimed batch is pending until its worker has sent the update to another process, and is kept from then on. If
    the worker fails before that, another one adopts the batch.

    Args:
        ranks: the workers whose shares of each epoch are in the pool.
        worker: the rank and generation of this worker.
        wait_for_turn: orders the claims in simulated time. None in all but the first process of a worker.
    """

    def __init__(
        self, path: Path, ranks: Sequence[int], worker: Process, wait_for_turn: Callable[[], None] | None
    ) -> None:
        self.ranks, self.rank = ranks, worker[0]
        self._path, self._worker, self._wait_for_turn = path, worker, wait_for_turn
        self._follows_leader = wait_for_turn is None
        self._lock = threading.RLock()  # a loop may prefetch in a thread
        self._bytes_read = self._claimed = 0
        self._unused: deque[int] = deque()
        self._used = self._used_before_step = 0
        self._demand = 1  # the batches that the last step has asked for, including those that it has prefetched
        self._pending: dict[Process, deque[int]] = defaultdict(deque)
        self._recent: dict[int, deque[int]] = defaultdict(lambda: deque(maxlen=_RECENT_BATCHES))
        self._used_after_steps: deque[int] = deque()  # for each step whose batches are pending
        self._kept = self._used_with_adopted = 0
        self._last_roll_back = -1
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

    def end_step(self) -> None:
        self._used_after_steps.append(self._used)

    def keep(self, unsent_steps: int) -> None:
        """Record that all but this worker's last `unsent_steps` would survive its failure."""
        kept = self._kept
        while len(self._used_after_steps) > unsent_steps:
            self._kept = self._used_after_steps.popleft()
        if self._kept > kept:
            self._append(_KEEP, self._kept - kept)

    def adopt(self, failed: Process) -> None:
        """Take over the pending batches of a process that has failed."""
        self._append(_ADOPT, *failed)

    def count_adopted(self) -> int:
        """Return how many batches this worker must draw until it has used all that it has adopted."""
        with self._lock:
            self._read()
            return max(0, self._used_with_adopted - self._used)

    def state(self) -> tuple[int, list[int]]:
        """Return how many batches all workers have claimed, and those of this worker that it has not used."""
        with self._lock:
            self._read()
            return self._claimed, list(self._unused)

    def record(self) -> PoolRecord:
        with self._lock:
            claimed, unused = self.state()
            pending = [
                [number for process, numbers in self._pending.items() if process[0] == rank for number in numbers]
                for rank in self.ranks
            ]
            return PoolRecord(
                claimed=claimed, unused=unused, pending=pending, recent=[[*self._recent[rank]] for rank in self.ranks]
            )

    def restore(self, claimed: int, unused: Sequence[int] = ()) -> None:
        """Continue after `claimed` batches or later, unless this rank is already drawing from the pool."""
        with self._lock:
            self._read()
            if not any(rank == self.rank for rank, _ in self._pending):
                self._append(_SKIP_TO, claimed)
                self._unused = deque(unused)

    def roll_back(self, number: int, claimed: int, unused: Sequence[int] = ()) -> None:
        """Continue at exactly `claimed` batches, with this worker's `unused` ones first. Call it before the first step.

        Args:
            number: increases from one roll-back to the next. Only the first worker that reports it moves the pool.
        """
        self._append(_ROLL_BACK, claimed, number)
        for batch in unused:
            self._append(_GIVE, batch)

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
            self._append(_CLAIM)

    def _append(self, event: int, first: int = 0, second: int = 0) -> None:
        with self._path.open("ab", buffering=0) as file:
            file.write(_RECORD.pack(event, *self._worker, first, second))

    def _read(self) -> None:
        with self._path.open("rb", buffering=0) as file:
            size = os.fstat(file.fileno()).st_size - self._bytes_read
            records = os.pread(file.fileno(), size - size % _RECORD.size, self._bytes_read)
        self._bytes_read += len(records)
        for event, rank, generation, first, second in _RECORD.iter_unpack(records):
            self._apply(event, (rank, generation), first, second)

    def _apply(self, event: int, process: Process, first: int, second: int) -> None:
        if event == _CLAIM:
            self._give(process, [self._claimed])
            self._claimed += 1
        elif event == _SKIP_TO:
            self._claimed = max(self._claimed, first)
        elif event == _KEEP:
            pending = self._pending[process]
            self._recent[process[0]].extend(pending.popleft() for _ in range(min(first, len(pending))))
        elif event == _GIVE:
            self._give(process, [first])
        elif event == _ADOPT and (adopted := self._pending.pop((first, second), None)):
            self._give(process, adopted)
            if process == self._worker:
                self._used_with_adopted = self._used + len(self._unused)
        elif event == _ROLL_BACK:
            if second > self._last_roll_back:
                self._last_roll_back, self._claimed = second, first
                self._pending.clear()
            self._pending[process].clear()
            if process == self._worker:
                self._unused.clear()

    def _give(self, process: Process, numbers: Sequence[int]) -> None:
        self._pending[process].extend(numbers)
        if process == self._worker:
            self._unused.extend(numbers)
