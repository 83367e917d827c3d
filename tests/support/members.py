"""Test workers ("members"), run as threads or processes, whose message contents reveal torn reads.

Every element of a message is step * 8 + rank, which float32 represents exactly up to step 2**21. A `Cluster` starts and
kills the workers, and audits their push-sum mass.
"""

import os
import random
import signal
import time
from dataclasses import asdict
from pathlib import Path
from typing import Any

import torch
from support.in_process import InProcess, Meeting
from support.push_sum import push_sum, receive, remove_dead
from support.remote_objects import Handle, in_a_thread, in_new_process
from torch import Tensor

from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import State, WorkerId
from gosgd.gossip.communication.membership.host_members import JobMembers, enable_partition_simulation
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.queue import first_weights
from gosgd.gossip.communication.queue.mass import MassLedger, initial_masses
from gosgd.gossip.communication.queue.mass_audit import audit
from gosgd.gossip.communication.queue.message import MessageId, Peer
from gosgd.gossip.communication.transports.remote.host_joining import MultiHostJoinPolicy
from gosgd.gossip.communication.transports.remote.multi_host import MultiHost
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication.transports.vector_layout import VectorSpec


class Actor:
    """A worker with a message queue that a test controls remotely. Its methods return picklable values.

    Args:
        place: a `Meeting`, or the path of the job directory.
        mass: initial mass.
        joining: whether the worker starts without weights and waits for its first message.
    """

    def __init__(
        self, place: Meeting | str, rank: int, dimension: int, slots: int, mass: int, joining: bool, patience: int = 50
    ) -> None:
        self.transport = self.enter(place, rank, dimension, slots)
        words = self.transport.words
        words[control_block.INITIAL_MASS] = mass
        words[control_block.STATE] = State.JOINING if joining else State.ACTIVE
        self.algorithm = push_sum(self.transport, mass, self._write, self._merge, patience=patience)
        self.queue = self.algorithm.queue
        if isinstance(self.transport, MultiHost):
            self.queue.joining = MultiHostJoinPolicy(self.transport)
        self.step = 0
        self.merged: list[tuple[int, int]] = []
        self.torn = 0
        self._vector = torch.zeros(dimension)
        if joining:
            self.reserve()
        self.transport.appear()

    def enter(self, place: Any, rank: int, dimension: int, slots: int) -> InProcess | SharedMemory:
        if isinstance(place, Meeting):
            return InProcess(place, rank, dimension, torch.float32, slots)
        return SharedMemory(ShmDirectory.open(place), rank, VectorSpec(dimension, slots=slots))

    def reserve(self) -> None:
        """Allocate message buffers for the current peers."""
        if isinstance(self.transport, SharedMemory):
            self.transport.reserve()

    def me(self) -> WorkerId:
        return self.transport.me

    def mass(self) -> int:
        return self.algorithm.mass

    def counters(self) -> dict[str, int]:
        return asdict(self.queue.counters)

    def unread(self) -> int:
        return sum(len(peer.pending) for peer in self.queue.expected())

    def slots(self) -> int:
        return self.transport.slots()

    def state(self) -> int:
        return self.transport.words[control_block.STATE]

    def read_messages(self) -> list[tuple[int, int]]:
        """Return the sender's (rank, step) for every merged message, in order."""
        return self.merged

    def torn_messages(self) -> int:
        return self.torn

    def discover(self) -> list[WorkerId]:
        self.algorithm.discover()
        return [peer.member for peer in self.queue.peers]

    def poll(self) -> int:
        return receive(self.algorithm)

    def remove_dead(self) -> list[WorkerId]:
        return remove_dead(self.algorithm)

    def push(self, rank: int, shares: int | None = None) -> bool:
        """Send a message to the newest known process of a rank, by default with half of this worker's mass."""
        self.step += 1
        peer = max((peer for peer in self.queue.peers if peer.member.rank == rank), key=lambda peer: peer.member)
        return self._push(peer, self.algorithm.mass // 2 if shares is None else shares)

    def push_many(self, rank: int, times: int) -> int:
        """Push and poll repeatedly; return the number of sent messages."""
        sent = 0
        for _ in range(times):
            sent += self.push(rank)
            self.poll()
        return sent

    def choosable(self) -> list[int]:
        return [peer.member.rank for peer in self.queue.available(self.step)]

    def run(
        self, seed: int, seconds: float, steps: int | None = None, pause_s: float = 0.0, until: str | None = None
    ) -> int:
        """Push to random peers as fast as possible, merge messages, and handle new and failed peers.

        Args:
            seed: seed for choosing peers.
            seconds: time limit; the run ends earlier if it completes `steps` steps.
            pause_s: time to sleep in each step, in place of computing a gradient.
            until: a file whose creation ends the run.

        Returns:
            The number of steps taken.
        """
        generator = random.Random(seed)
        deadline = time.monotonic() + seconds
        made = 0
        while time.monotonic() < deadline and made != steps:
            made += 1
            self.step += 1
            candidates = [
                peer
                for peer in self.queue.peers
                if peer.state() == State.JOINING or peer in self.queue.available(self.step)
            ]
            if candidates and self.transport.words[control_block.STATE] == State.ACTIVE:
                self._push(generator.choice(candidates), self.algorithm.mass // 2)
            self.algorithm.receive()
            if made % 64 == 0 or self.transport.words[control_block.STATE] == State.JOINING:
                self.discover()
            if until is not None and made % 16 == 0 and Path(until).exists():
                break
            if pause_s:
                time.sleep(pause_s)
        return made

    def leave(self, seconds: float = 300.0) -> bool | None:
        """Leave the job. Return whether this worker was the last one, or None if the time limit expired."""
        deadline = time.monotonic() + seconds
        outcome = None
        while outcome is None and time.monotonic() < deadline:
            outcome = self.leave_once()
            time.sleep(0.0005)
        return outcome

    def leave_once(self) -> bool | None:
        self.step += 1
        return self.algorithm.try_to_leave(self.step)

    def must_begin(self) -> bool:
        """Return whether this joining worker must restart training from its own weights, because no peer has any."""
        return first_weights.weights_are_lost(self.queue) and first_weights.must_restart_training(self.queue)

    def mint(self) -> int:
        """Create new mass if this worker has almost none left, and return its mass."""
        self.algorithm.replenish()
        return self.algorithm.mass

    def close(self) -> None:
        self.transport.close()

    def fork_a_child(self) -> int:
        """Fork a sleeping process that inherits every open file, like a DataLoader worker; return its ID."""
        child = os.fork()
        if child == 0:
            signal.alarm(90)
            signal.pause()
            os._exit(0)
        return child

    def _push(self, peer: Peer, shares: int) -> bool:
        return self.algorithm.push(peer, shares, self.step)

    def _write(self, slot: Tensor, message_id: MessageId) -> None:
        self._vector.fill_(self.step * 8 + self.transport.me.rank)
        slot.copy_(self._vector)

    def _merge(self, slot: Tensor, weight: float, step: int, message_id: MessageId) -> None:
        value = int(slot[0])
        if value // 8 != step or not bool((slot == value).all()) or not 0 < weight <= 1:
            self.torn += 1
        if len(self.merged) < 10_000:
            self.merged.append((value % 8, step))


class Cluster:
    """A job whose workers are controlled by a test.

    Args:
        dimension: elements per message.
        founders: number of initial workers, which share the initial mass.
        capacity: maximum number of workers; by default `founders`.
        slots: number of message buffers per worker.
    """

    kind = ""

    def __init__(self, founders: int, dimension: int = 64, capacity: int | None = None, slots: int = 4) -> None:
        self.founders, self.dimension, self.slots = founders, dimension, slots
        self.capacity = capacity or founders
        self.handles: list[Handle] = []
        self.members: dict[int, Handle] = {}
        self.view: Any = None
        self.sides: Any = None

    def found(self, patience: int = 50) -> list[Handle]:
        """Start all initial workers and let them discover each other."""
        for rank, mass in enumerate(initial_masses(self.founders)):
            self.members[rank] = self._start(rank, mass, False, patience)
        founders = [self.members[rank] for rank in range(self.founders)]
        for founder in founders:
            founder.answer()
        for name in ("reserve", "discover"):
            for founder in founders:
                founder.ask(name)
        return founders

    def join(self, rank: int) -> Handle:
        """Start a worker that joins the job without mass or weights."""
        self.members[rank] = self._start(rank, 0, True, 50)
        self.members[rank].answer()
        return self.members[rank]

    def kill(self, rank: int) -> None:
        """Kill a worker. A process dies at an arbitrary instruction, and a thread between two calls."""
        self.members.pop(rank).kill()

    def ledger(self, attempts: int = 100) -> MassLedger:
        """Return a ledger that accounts for all of the job's push-sum mass."""
        return audit(self.view, self.founders, attempts)

    def slots_of(self, member: WorkerId) -> int:
        """Return how many message buffers a worker has allocated."""
        raise NotImplementedError

    def part(self, *sides: int) -> None:
        """Simulate a network partition: ranks with different values in `sides` cannot reach each other."""
        for rank, side in enumerate(sides):
            self.sides[rank] = side

    def end(self) -> None:
        """End all workers."""
        for handle in self.handles:
            handle.end()

    def _start(self, rank: int, mass: int, joining: bool, patience: int) -> Handle:
        handle = self._run(rank, self.dimension, self.slots, mass, joining, patience)
        self.handles.append(handle)
        return handle

    def _run(self, *arguments: Any) -> Handle:
        raise NotImplementedError


class Threads(Cluster):
    """A job whose workers are threads of this process."""

    kind = "in_process"

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.view = Meeting(self.capacity)
        self.sides = self.view.sides

    def _run(self, *arguments: Any) -> Handle:
        return in_a_thread(Actor, self.view, *arguments)

    def kill(self, rank: int) -> None:
        member = WorkerId(rank, self.view.generations()[rank] - 1)
        super().kill(rank)
        self.view.kill(member)

    def slots_of(self, member: WorkerId) -> int:
        return len(self.view.slots(member))


class Processes(Cluster):
    """A job whose workers are processes with a job directory in shared memory."""

    kind = "shared_memory"

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.directory = ShmDirectory.create(self.capacity, self.founders)
        self.sides = enable_partition_simulation(self.directory)
        self.view = JobMembers(self.directory)

    def _run(self, *arguments: Any) -> Handle:
        return in_new_process(Actor, str(self.directory.path), *arguments)

    def slots_of(self, member: WorkerId) -> int:
        return len(list(self.directory.path.glob(f"{member.rank}-{member.generation}.slot-*")))

    def end(self) -> None:
        super().end()
        self.directory.remove()
