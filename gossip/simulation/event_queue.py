"""Decides which asynchronous worker acts next. It is a discrete-event simulation without any input or output."""

from __future__ import annotations

import bisect
import math
import struct
from collections import defaultdict

from gosgd.gossip.simulation.network import Message, Network

Process = tuple[int, int]
"""The rank and the generation of a worker. Unlike a `WorkerId`, a plain tuple is pickled quickly."""


class _Agenda:
    """Workers in the order of their times, then of their ranks.

    The entries are packed, so that pickling them in every turn is one copy instead of several objects per worker.
    """

    _ENTRY = struct.Struct("dii")

    def __init__(self, copy_of: _Agenda | None = None) -> None:
        self._packed: bytearray = bytearray() if copy_of is None else copy_of._packed.copy()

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
        _, process = self[index]
        del self._packed[index * self._ENTRY.size : (index + 1) * self._ENTRY.size]
        return process


class EventQueue:
    """The network, and what each worker waits for: a time, a message, or any action of another worker.

    Attributes:
        sent: for each rank, the start and end times of its messages that have arrived. The rank removes them.
        skipped: the workers without which the others have continued, with the step of the job at that time.
    """

    def __init__(self, workers: int, network: Network) -> None:
        self.network = network
        self.sent: defaultdict[int, list[tuple[float, float]]] = defaultdict(list)
        self.skipped: dict[Process, int] = {}
        # Every worker has one turn before any step ends, so none trains while another is still starting.
        self._times = _Agenda()
        for rank in range(workers):
            self._times.add((rank, 0), -math.inf)
        self._blocked: set[Process] = set()
        self._idle = _Agenda()
        self._polling = _Agenda()  # the idle workers that have not yet seen the last action
        self._workers = workers

    def __contains__(self, process: Process) -> bool:
        return process in self._times or process in self._blocked or process in self._idle

    def wait_until(self, process: Process, time: float) -> None:
        """Give a worker that is not in the queue its next turn at a time."""
        self._times.add(process, time)

    def wait_for_message(self, process: Process, sender: int, receiver: int, nbytes: int) -> None:
        """Send a message now, and give a worker its next turn when it arrives."""
        self._blocked.add(process)
        self.network.send([Message(process, sender, receiver, nbytes, self.network.now)])

    def wait_for_others(self, process: Process) -> None:
        """Give a worker its next turn after the next action of a worker that trains."""
        self._idle.add(process)

    @property
    def all_idle(self) -> bool:
        """Whether no waiting worker trains, so that time stands still."""
        return not self._times and not self._blocked

    def pop(self) -> Process | None:
        """Advance to the next turn and return its worker, or None if all have left. Ties go to the lowest rank."""
        while not self.all_idle:
            time = self._times[0][0] if self._times else math.inf
            if self._polling and time > self.network.now:
                return self._pop_idle()
            if not self._deliver_until(time):
                self._polling = _Agenda(self._idle)
                return self._times.pop()
        self.network.clear()  # the final merge takes no time
        self._polling = self._polling or _Agenda(self._idle)
        return self._pop_idle() if self._polling else None

    def _pop_idle(self) -> Process:
        self._idle.pop(bisect.bisect_left(self._idle, self._polling[0]))
        return self._polling.pop()

    def _deliver_until(self, time: float) -> bool:
        """Advance the network to its next arrival or to a time, and return whether messages have arrived."""
        deliveries = self.network.advance(time)
        for delivery in deliveries:
            if delivery.sender < self._workers:
                self.sent[delivery.sender].append((delivery.began, delivery.arrived))
        for process in self._blocked & {delivery.key for delivery in deliveries}:
            self._blocked.remove(process)
            self._times.add(process, self.network.now)
        return bool(deliveries)
