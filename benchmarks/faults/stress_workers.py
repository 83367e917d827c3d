"""Processes that exchange messages without a model while benchmarks.faults.stress kills and stops them.

Every element of a message contains the identity of the message, so a torn message is detected. Each receiver logs the
identities that it merges to its own file, independent of the transport, so a message that was merged twice is detected.
"""

import logging
import multiprocessing
import os
import random
import signal
import time
from multiprocessing.process import BaseProcess
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from benchmarks.common.shared_memory import SharedCounters
from gosgd.gossip.communication.membership import control_block
from gosgd.gossip.communication.membership.control_block import State, WorkerId
from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.queue import first_weights
from gosgd.gossip.communication.queue.mass import initial_masses
from gosgd.gossip.communication.queue.mass_audit import audit
from gosgd.gossip.communication.queue.message import MessageId, Payload
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication.transports.vector_layout import VectorSpec
from gosgd.gossip.methods.gosgd.algorithm import PushSum
from gosgd.gossip.methods.gosgd.peer_selection import uniform
from gosgd.gossip.methods.gosgd.protocol import MessageQueue
from gosgd.gossip.methods.gosgd.push_policy import ByteBudget, RandomPushes

DIMENSION, SLOTS = 4096, 4
LEAVE, GO = 1, 2
LEAVE_S = 60.0
_RANK_BITS, _GENERATION_BITS, _SEQUENCE_BITS = 6, 14, 23


def identity(message_id: MessageId) -> int:
    """Encode a message ID as a positive 64-bit number."""
    number = 0
    for rank, generation in (message_id.sender, message_id.receiver):
        assert rank < 1 << _RANK_BITS and generation < 1 << _GENERATION_BITS
        number = number << _RANK_BITS + _GENERATION_BITS | rank << _GENERATION_BITS | generation
    assert message_id.sequence < 1 << _SEQUENCE_BITS
    return number << _SEQUENCE_BITS | message_id.sequence


def decoded(number: int) -> MessageId:
    """The inverse of `identity`."""
    members, sequence = divmod(number, 1 << _SEQUENCE_BITS)
    ends = [
        WorkerId(*divmod(end, 1 << _GENERATION_BITS)) for end in divmod(members, 1 << _RANK_BITS + _GENERATION_BITS)
    ]
    return MessageId(ends[0], ends[1], sequence)


def came_back(numbers: NDArray[np.int64], member: WorkerId) -> int:
    """Number of these messages that the member had sent itself."""
    sender = numbers >> (_RANK_BITS + _GENERATION_BITS + _SEQUENCE_BITS)
    return int((sender == (member.rank << _GENERATION_BITS | member.generation)).sum())


class StressWorker(Payload):
    """Pushes to random peers as fast as possible until the flag LEAVE is set, then leaves.

    Args:
        rank: rank of this process; the first process of each founder rank starts with mass, all others join.
        logs: folder of the log files.
    """

    def __init__(self, directory: ShmDirectory, rank: int, logs: Path, seed: int) -> None:
        self._transport = SharedMemory(directory, rank, VectorSpec(DIMENSION, torch.int64, SLOTS))
        self._founders = directory.founders
        self._worker_id, self._words = self._transport.me, self._transport.words
        generator = random.Random(repr((seed, *self._worker_id)))
        mass = initial_masses(self._founders)[rank] if self._worker_id.generation == 0 else 0
        self._words[control_block.INITIAL_MASS] = mass
        self._words[control_block.STATE] = State.ACTIVE if mass else State.JOINING
        name = f"{self._worker_id.rank}-{self._worker_id.generation}"
        self._log, self._torn = (
            os.open(logs / f"{name}.{kind}", os.O_WRONLY | os.O_CREAT | os.O_EXCL) for kind in ("merged", "torn")
        )
        queue = MessageQueue(self._transport, self)
        self._algorithm = PushSum(queue, RandomPushes(queue, 1.0, generator, ByteBudget(None, 1), uniform), mass)
        self._step = 0
        self._transport.appear()

    def live(self, flags: SharedCounters) -> None:
        """Push, merge and maintain the queue until the flag LEAVE is set."""
        queue = self._algorithm.queue
        while flags[0] < LEAVE:
            self._step += 1
            if self._words[control_block.STATE] == State.ACTIVE:
                self._algorithm.step(self._step)
            else:
                self._algorithm.poll(self._step)
            joining = self._words[control_block.STATE] == State.JOINING
            if joining and first_weights.weights_are_lost(queue) and first_weights.must_restart_training(queue):
                self._words[control_block.STATE] = State.ACTIVE

    def leave(self, flags: SharedCounters) -> None:
        """Hand over the mass; the last worker stays until GO, so that its mass can be audited."""
        deadline = time.monotonic() + LEAVE_S
        while (last := self._algorithm.try_to_leave(self._step)) is None:
            assert time.monotonic() < deadline, "no peer took over the mass"
            time.sleep(0.0005)
        if last:
            flags[1 + self._worker_id.rank] = 1
            while flags[0] < GO:
                time.sleep(0.001)
        self._transport.close()

    def write(self, slot: Tensor | None, message_id: MessageId) -> None:
        if slot is not None:
            slot.fill_(identity(message_id))

    def merge(self, slot: Tensor, weight: float, step: int, message_id: MessageId) -> None:
        number = identity(message_id)
        if not bool((slot == number).all()) or not 0 < weight <= 1:
            os.write(self._torn, number.to_bytes(8, "little"))
        os.write(self._log, number.to_bytes(8, "little"))


def flags_of(directory: ShmDirectory) -> SharedCounters:
    """The command for all workers, followed by one flag per rank that marks the last worker."""
    return SharedCounters(directory.path / "flags", 1 + directory.capacity)


def _live(directory: ShmDirectory, rank: int, logs: Path, seed: int) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    torch.set_num_threads(1)
    logging.getLogger("gosgd").setLevel(logging.ERROR)  # stopped members cause expected warnings
    worker = StressWorker(directory, rank, logs, seed)
    flags = flags_of(directory)
    worker.live(flags)
    worker.leave(flags)
    os._exit(0)


class StressJob:
    """The processes of a job, one per rank, and the faults that are injected."""

    def __init__(self, directory: ShmDirectory, logs: Path, seed: int) -> None:
        os.environ["OMP_NUM_THREADS"] = "1"
        self._context = multiprocessing.get_context("forkserver")
        self._context.set_forkserver_preload(["benchmarks.common.shared_memory"])
        self._arguments = (directory, logs, seed)
        self.view = JobMembers(directory)
        self.stopped_until: dict[int, float] = {}
        self.done = {"kills": 0, "stops": 0, "several at once": 0, "killed while joining": 0, "killed while stopped": 0}
        self.processes: list[BaseProcess] = [self._start(rank) for rank in range(directory.capacity)]

    def _start(self, rank: int) -> BaseProcess:
        directory, logs, seed = self._arguments
        process = self._context.Process(target=_live, args=(directory, rank, logs, seed), daemon=True)
        process.start()
        return process

    def kill(self, ranks: list[int]) -> None:
        """Kill several workers at once with SIGKILL and start their successors."""
        count = self.view.generations()
        for rank in ranks:
            state = (
                self.view.open(WorkerId(rank, count[rank] - 1))[control_block.STATE] if count[rank] else State.STARTING
            )
            self.done["killed while joining"] += state < State.ACTIVE
            self.done["killed while stopped"] += self.stopped_until.pop(rank, None) is not None
            self.processes[rank].kill()
        for rank in ranks:
            self.processes[rank].join()
            self.processes[rank] = self._start(rank)
        self.done["kills"] += len(ranks)
        self.done["several at once"] += len(ranks) > 1

    def stop(self, rank: int, seconds: float) -> None:
        """Stop a worker with SIGSTOP for some seconds."""
        if rank not in self.stopped_until:
            self._send(rank, signal.SIGSTOP)
            self.stopped_until[rank] = time.monotonic() + seconds
            self.done["stops"] += 1

    def resume(self, every: bool = False) -> None:
        """Continue the workers whose time is over, or all."""
        for rank, until in [*self.stopped_until.items()]:
            if every or time.monotonic() > until:
                del self.stopped_until[rank]
                self._send(rank, signal.SIGCONT)

    def frozen_ledger(self) -> tuple[bool, int]:
        """Stop all workers at an arbitrary point; return whether the ledger balances, and the mass in flight."""
        ranks = [rank for rank in range(len(self.processes)) if rank not in self.stopped_until]
        for rank in ranks:
            self._send(rank, signal.SIGSTOP)
        ledger = audit(self.view, self.view.directory.founders)
        for rank in ranks:
            self._send(rank, signal.SIGCONT)
        return ledger.balanced, ledger.in_flight

    def _send(self, rank: int, number: int) -> None:
        pid = self.processes[rank].pid
        assert pid is not None
        os.kill(pid, number)
        while number == signal.SIGSTOP and Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "T":
            time.sleep(0.0002)

    def close(self) -> None:
        """Kill all processes and wait for them."""
        for process in self.processes:
            process.kill()
            process.join()
