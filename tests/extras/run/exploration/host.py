"""A deterministic simulation of what a host provides to its ranks: processes, a clock, the board, and gloo."""

import contextlib
import sys
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from gosgd.extras.run import deviations
from gosgd.extras.run.collectives import roll_call
from gosgd.extras.run.collectives.call import Reduction
from gosgd.extras.run.ranks import ranks
from gosgd.gossip.communication.membership.failure_detector import Liveness
from gosgd.gossip.methods.balanced_sync.group import GroupBrokenError

current = threading.current_thread


class Killed(BaseException):
    """Raised to unwind the thread of a simulated process that received SIGKILL."""


def default_handler(number, frame):
    raise Killed


class Process(threading.Thread):
    """A simulated process: a thread that runs only during `turn()`, until it sleeps or the schedule preempts it."""

    def __init__(self, job, rank, main):
        super().__init__(daemon=True)
        self.job, self.rank, self._main = job, rank, main
        self.lives, self.has_signal, self._has_slept = True, False, False
        self.handler, self.error, self.result = default_handler, None, None
        self._may_run, self._has_paused = threading.Lock(), threading.Lock()
        self._may_run.acquire()
        self._has_paused.acquire()
        self.start()

    def run(self):
        self._may_run.acquire()
        try:
            self._take_signals()
            self.result = self._main(self)
        except BaseException as error:
            self.error = error
        self.lives = False
        self._has_paused.release()

    def turn(self):
        self._may_run.release()
        self._has_paused.acquire()

    def kill(self):
        if self.lives:
            self.handler, self.has_signal = default_handler, True
            self.turn()

    def event(self, name):
        """Mark a point at which a fault may be injected and the scheduler may switch to another process."""
        self._has_slept = False
        if self.job.on_event(self, name):
            self._pause()
        self._take_signals()

    def sleep(self):
        self._pause()
        if not self._has_slept:
            self._has_slept = True
            self.job.on_event(self, "a wait")
        self._take_signals()

    def _pause(self):
        self._has_paused.release()
        self._may_run.acquire()
        self._take_signals()

    def _take_signals(self):
        if self.has_signal:
            self.has_signal = False
            self.handler(0, None)


class MemoryBoard:
    """A `Board` that keeps its records in a dictionary instead of shared memory."""

    folder = Path()

    def __init__(self):
        self._records = {}
        self.get = self.map = self._records.get
        self.has = self._records.__contains__
        self.on_change = self.fetch = self.check_room = lambda *arguments: None

    def put(self, name, data=b""):
        return self.put_parts(name, len(data), [data])

    def put_parts(self, name, size, parts, is_news=True, **options):
        if is_new := name not in self._records:
            self.replace(name, *parts)
        return is_new

    def replace(self, name, *parts):
        self._records[name] = bytearray().join(parts)

    def remove(self, name):
        self._records.pop(name, None)

    def size(self, name):
        return len(self._records.get(name, b""))

    def names(self):
        return list(self._records)


class SimulatedRanks(ranks.Ranks):
    """`Ranks` that asks the simulated job which processes are alive, instead of testing their file locks."""

    def __init__(self, job, rank):
        self._announced = job.announced
        directory = SimpleNamespace(path=Path(), host=lambda: "host", capacity=job.size, given_up=lambda worker: False)
        super().__init__(
            SimpleNamespace(
                directory=directory, hosts=None, address="127.0.0.1", rank=rank, workers=job.size, elastic=False
            )
        )
        job.announced[rank, self.own.generation] = current()

    def is_running(self, rank, status):
        return self._announced[rank, status.generation].lives

    def _liveness(self, rank, status, port=None):
        return Liveness.RESPONDS if self.is_running(rank, status) else Liveness.ENDED


class SimulatedGloo:
    """A simulated gloo group. An operation completes on a rank once all ranks have sent their inputs.

    After a worker failure, an operation may fail on some ranks and succeed on others.
    """

    nccl = None

    def __init__(self, rank, size, team, timeout_s, while_waiting):
        self.rank, self.size, self._team, self._while_waiting = rank, size, team, while_waiting
        self._count = 0
        self.track = self.close = lambda *arguments, **options: None

    def _send(self, part):
        self._count += 1
        parts = current().job.sent.setdefault((self._team.name, self._count), {})
        parts[self.rank] = part
        return parts

    def _receive(self, parts, name):
        process, team = current(), self._team
        process.event(name)
        members = [process.job.announced[rank, entry.generation] for rank, entry in team.entries.items()]
        while True:
            has_death = any(isinstance(member.error, Killed) for member in members)
            if len(parts) == self.size and not (has_death and process.job.schedule.loses_data(process.rank)):
                return [parts[rank] for rank in range(self.size)]
            if has_death or team.has_failed() or not all(member.lives for member in members):
                raise GroupBrokenError("the connection is closed")
            self._while_waiting()
            process.sleep()

    def allreduce(self, tensors, options):
        return self._send(tensors[0].clone()), tensors[0], options.reduceOp.op

    def wait(self, work):
        sent, result, reduction = work
        parts = torch.stack(self._receive(sent, "an all-reduce"))
        result.copy_(parts.sum(0) if reduction == Reduction.SUM else parts.amax(0))

    def gather_bytes(self, own):
        return self._receive(self._send(own), "a commit")


@contextlib.contextmanager
def simulated_host():
    """Patch gosgd.extras.run to use the simulated clock, board, locks and gloo inside the `with` block."""
    clock = SimpleNamespace(**vars(time))
    clock.monotonic = clock.perf_counter = lambda: current().job.now
    clock.sleep = lambda seconds: current().sleep()
    with pytest.MonkeyPatch.context() as patch:
        for name, module in list(sys.modules.items()):
            if name.startswith("gosgd.extras.run.") and vars(module).get("time") is time:
                patch.setattr(module, "time", clock)
        patch.setattr(ranks, "Board", lambda *arguments: current().job.board)
        for name in ("try_lock", "unlock", "RunningRanks"):
            patch.setattr(ranks, name, lambda path: None)
        patch.setattr(roll_call, "QuorumGroup", SimulatedGloo)
        patch.setattr(roll_call.Team, "connect", lambda team, *arguments: setattr(team, "_process_group", team.group))
        for name in ("record", "warn", "warn_of_lost_state"):
            patch.setattr(deviations, name, lambda reason: current().job.disk.deviations.append(reason))
        yield
