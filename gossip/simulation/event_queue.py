"""A discrete-event queue that decides which asynchronous worker runs next. It performs no I/O."""

from __future__ import annotations

import bisect
import math
import struct
from collections import defaultdict

from gosgd.gossip.simulation.network import Message, Network

Process = tuple[int, int]
"""A worker's (rank, restart count). A plain tuple pickles faster than a `WorkerId`."""


class _WorkerPriorityQueue:
    """A priority queue of workers, ordered by time and then by rank.

    Entries are packed into one bytearray, because the queue is pickled in every step.
    """

    _ENTRY = struct.Struct("dii")

    def __init__(self, source_queue: _WorkerPriorityQueue | None = None) -> None:
        self._packed: bytearray = bytearray() if source_queue is None else source_queue._packed.copy()

    def __len__(self) -> int:
        return len(self._packed) // self._ENTRY.size

    def __getitem__(self, index: int) -> tuple[float, Process]:
        time, rank, generation = self._ENTRY.unpack_from(self._packed, index * self._ENTRY.size)
        return time, (rank, generation)

    def __contains__(self, process: Process) -> bool:
        return any(entry[1:] == process for entry in self._ENTRY.iter_unpack(self._packed))

    def add(self, process: Process, time: float = 0.0) -> None:
        offset = bisect.bisect(self, (time, process)) * self._ENTRY.size
        self._packed[offset:offset] = self._ENTRY.pack(time, *process)

    def pop(self, index: int = 0) -> Process:
        _, worker = self[index]
        del self._packed[index * self._ENTRY.size : (index + 1) * self._ENTRY.size]
        return worker


class EventQueue:
    """Tracks the simulated network and what each worker is waiting for: a time, a message or another worker.

    Attributes:
        sent: (start, end) times of delivered messages by sender rank. Each sender removes its own entries.
        skipped: maps each failed or unresponsive worker to the global step at which it was skipped.
    """

    def __init__(self, workers: int, network: Network) -> None:
        self.network = network
        self.sent: defaultdict[int, list[tuple[float, float]]] = defaultdict(list)
        self.skipped: dict[Process, int] = {}
        # Schedule every worker at time -inf, so that all workers have started before the first step completes.
        self._times = _WorkerPriorityQueue()
        for rank in range(workers):
            self._times.add((rank, 0), -math.inf)
        self._blocked: set[Process] = set()
        self._idle = _WorkerPriorityQueue()
        self._polling = _WorkerPriorityQueue()  # idle workers that have not been woken since the last event
        self._workers = workers

    def __contains__(self, process: Process) -> bool:
        return process in self._times or process in self._blocked or process in self._idle

    def wait_until(self, process: Process, time: float) -> None:
        """Schedule a worker to run at `time`. The worker must not already be in the queue."""
        self._times.add(process, time)

    def wait_for_message(self, process: Process, sender: int, receiver: int, nbytes: int) -> None:
        """Send a message now, and block the worker until the message arrives."""
        self._blocked.add(process)
        self.network.send([Message(process, sender, receiver, nbytes, self.network.now)])

    def wait_for_others(self, process: Process) -> None:
        """Mark a worker as idle. It is woken after the next event of any worker that is still training."""
        self._idle.add(process)

    @property
    def all_idle(self) -> bool:
        """Whether all queued workers are idle, in which case simulated time does not advance."""
        return not self._times and not self._blocked

    def pop(self) -> Process | None:
        """Advance time and return the next worker to run, or None if all have left. Ties go to the lowest rank."""
        while not self.all_idle:
            time = self._times[0][0] if self._times else math.inf
            if self._polling and time > self.network.now:
                return self._pop_idle()
            if not self._deliver_until(time):
                self._polling = _WorkerPriorityQueue(self._idle)
                return self._times.pop()
        self.network.clear()  # training is over, so the remaining messages are delivered instantly
        self._polling = self._polling or _WorkerPriorityQueue(self._idle)
        return self._pop_idle() if self._polling else None

    def _pop_idle(self) -> Process:
        self._idle.pop(bisect.bisect_left(self._idle, self._polling[0]))
        return self._polling.pop()

    def _deliver_until(self, time: float) -> bool:
        """Advance to the next message arrival, but at most to `time`. Return whether any message arrived."""
        deliveries = self.network.advance(time)
        for delivery in deliveries:
            if delivery.sender < self._workers:
                self.sent[delivery.sender].append((delivery.began, delivery.arrived))
        for worker in self._blocked & {delivery.key for delivery in deliveries}:
            self._blocked.remove(worker)
            self._times.add(worker, self.network.now)
        return bool(deliveries)
