"""A discrete-event queue that decides which asynchronous worker runs next. It performs no I/O."""

import bisect
import math
import struct
from collections import defaultdict
from collections.abc import Hashable

from gosgd.gossip.simulation.network import Message, Network

WorkerKey = tuple[int, int]
"""A worker's (rank, restart count). A plain tuple pickles faster than a `WorkerId`."""


class _WorkerPriorityQueue:
    """A priority queue of workers, ordered by time and then by rank.

    Entries are packed into one bytearray, because the queue is pickled in every step.
    """

    _ENTRY_STRUCT = struct.Struct("dii")

    def __init__(self, source_queue: _WorkerPriorityQueue | None = None) -> None:
        self._packed_entries: bytearray = bytearray() if source_queue is None else source_queue._packed_entries.copy()

    def __len__(self) -> int:
        return len(self._packed_entries) // self._ENTRY_STRUCT.size

    def __getitem__(self, index: int) -> tuple[float, WorkerKey]:
        time, rank, generation = self._ENTRY_STRUCT.unpack_from(self._packed_entries, index * self._ENTRY_STRUCT.size)
        return time, (rank, generation)

    def __contains__(self, process: WorkerKey) -> bool:
        return any(entry[1:] == process for entry in self._ENTRY_STRUCT.iter_unpack(self._packed_entries))

    def add(self, process: WorkerKey, time: float = 0.0) -> None:
        offset = bisect.bisect(self, (time, process)) * self._ENTRY_STRUCT.size
        self._packed_entries[offset:offset] = self._ENTRY_STRUCT.pack(time, *process)

    def pop(self, index: int = 0) -> WorkerKey:
        _, worker = self[index]
        del self._packed_entries[index * self._ENTRY_STRUCT.size : (index + 1) * self._ENTRY_STRUCT.size]
        return worker


class EventQueue:
    """Tracks the simulated network and what each worker is waiting for: a time, a message or another worker.

    Attributes:
        deliveries: (key, sender, start, end) of the messages from or to each rank, which removes its own entries.
        skipped: failed or unresponsive workers, with the global step at which the simulation stopped waiting for each.
        interrupted: workers that get an extra turn before any event, and then the worker that has interrupted them.
    """

    def __init__(self, workers: int, network: Network) -> None:
        self.network = network
        self.deliveries: defaultdict[int, list[tuple[Hashable, int, float, float]]] = defaultdict(list)
        self.skipped: dict[WorkerKey, int] = {}
        self.interrupted: list[WorkerKey] = []
        # Schedule every worker at time -inf, so that all workers have started before the first step completes.
        self._scheduled_workers = _WorkerPriorityQueue()
        for rank in range(workers):
            self._scheduled_workers.add((rank, 0), -math.inf)
        self._yielding_workers: list[WorkerKey] = []
        self._blocked_workers: set[WorkerKey] = set()
        self._idle_workers = _WorkerPriorityQueue()
        self._workers_to_wake = _WorkerPriorityQueue()  # idle workers that have not been woken since the last event
        self._workers = workers

    def __contains__(self, process: WorkerKey) -> bool:
        groups = self._scheduled_workers, self._blocked_workers, self._idle_workers, self.interrupted
        return any(process in group for group in (*groups, self._yielding_workers))

    def wait_until(self, process: WorkerKey, time: float) -> None:
        """Schedule a worker to run at `time`. The worker must not already be in the queue."""
        self._scheduled_workers.add(process, time)

    def is_due(self, process: WorkerKey) -> bool:
        """Return whether a worker is scheduled for the current time."""
        entry = self.network.now, process
        return bisect.bisect(self._scheduled_workers, entry) > bisect.bisect_left(self._scheduled_workers, entry)

    def wait_for_due_workers(self, process: WorkerKey) -> None:
        """Run a worker again after those that are scheduled for the current time."""
        self._yielding_workers.append(process)

    def wait_for_message(self, process: WorkerKey, sender: int, receiver: int, nbytes: int) -> None:
        """Send a message now, and block the worker until the message arrives."""
        self._blocked_workers.add(process)
        self.network.send([Message(process, sender, receiver, nbytes, self.network.now)])

    def mark_idle(self, process: WorkerKey) -> None:
        """Queue a worker that is polling for its peers. It runs again after the next event of a training worker."""
        self._idle_workers.add(process)

    @property
    def all_idle(self) -> bool:
        """Whether no worker is waiting for a step or message to complete, so that simulated time cannot advance."""
        return not (self._scheduled_workers or self._blocked_workers or self._yielding_workers)

    def pop(self) -> WorkerKey | None:
        """Advance time and return the next worker to run, or None if all have left. Ties go to the lowest rank."""
        if self.interrupted:
            return self.interrupted.pop(0)
        while not self.all_idle:
            time = self._scheduled_workers[0][0] if self._scheduled_workers else math.inf
            if self._yielding_workers and time > self.network.now:
                return self._yielding_workers.pop(0)
            if self._workers_to_wake and time > self.network.now:
                return self._pop_idle()
            if not self._deliver_until(time):
                self._workers_to_wake = _WorkerPriorityQueue(self._idle_workers)
                return self._scheduled_workers.pop()
        self.network.clear()  # training is over, so the remaining messages are delivered instantly
        self._workers_to_wake = self._workers_to_wake or _WorkerPriorityQueue(self._idle_workers)
        return self._pop_idle() if self._workers_to_wake else None

    def _pop_idle(self) -> WorkerKey:
        self._idle_workers.pop(bisect.bisect_left(self._idle_workers, self._workers_to_wake[0]))
        return self._workers_to_wake.pop()

    def _deliver_until(self, time: float) -> bool:
        """Deliver the messages up to `time`. Stop early and return True if one of them unblocks a worker."""
        while deliveries := self.network.advance(time):
            for key, sender, receiver, began, arrived in deliveries:
                record = key, sender, began, arrived
                for rank in {sender, receiver}:
                    if rank < self._workers:
                        self.deliveries[rank].append(record)
            if unblocked := self._blocked_workers and self._blocked_workers & {each.key for each in deliveries}:
                for worker in unblocked:
                    self._blocked_workers.remove(worker)
                    self._scheduled_workers.add(worker, self.network.now)
                return True
        return False
