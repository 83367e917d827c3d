"""Runs a script once for each event at which a fault can happen, and compares each result with DDP's.

The state machine, the code that carries out its decisions, the roll call, the commits and the journal are the real
ones. The model, the launcher and the host are simulated. The search is complete in the moments of the faults. Unlike
the explorers of tests/gossip it does not try all interleavings, but those of a `Schedule`: the real code blocks, so
its state cannot be copied.
"""

import math
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, NamedTuple

from exploration.host import Killed, MemoryBoard, Process
from exploration.scripts import Script, UnderDDP
from exploration.worker import Worker
from gosgd.extras.run.files.job_marks import Stopped
from gosgd.extras.run.synchronous.restart.catch_up import NoMemberLeftError
from gosgd.gossip.communication.queue.first_weights import JobOverError

MOST_ROUNDS = 2000
SLOW_ROUNDS = 4


class Fault(Enum):
    KILL = "kill"
    STOP = "stop"
    KILL_AND_STOP = "kill, with a stop before the restart"
    KILL_ALL = "kill of all"


class Schedule(NamedTuple):
    """The order of the processes. In each round they get a turn, which lasts until they have to wait.

    Attributes:
        slow: a rank whose turn ends at its next event, and comes only in every fourth round. Data that a process has
            sent just before its death does not reach this rank.
        restart_rounds: from a death to the restart.
    """

    slow: int | None = None
    restart_rounds: int = 8

    def loses_data(self, rank):
        return rank == self.slow


class Scenario(NamedTuple):
    """A job.

    Attributes:
        may_deviate: whether a result may differ from DDP's if `deviations` has an entry. Otherwise none may have one.
    """

    script: Script = Script()
    ranks: int = 2
    schedule: Schedule = Schedule()
    saves_every_step: bool = False
    wait_for_restart_s: float | None = None
    timeout_s: float = math.inf
    round_s: float = 0.25
    replayed_step_s: float = 0.0
    summary_s: float = 0.0
    may_deviate: bool = False


@dataclass
class Disk:
    """All that outlives a job."""

    checkpoint: Any = None
    evaluated: dict = field(default_factory=dict)
    logs: dict = field(default_factory=dict)
    files: dict = field(default_factory=dict)
    writes: list = field(default_factory=list)
    lines: list = field(default_factory=list)
    deviations: list = field(default_factory=list)
    events: list = field(default_factory=list)


class Job:
    """One start of all ranks, with the rules of `ScriptSupervisor`."""

    def __init__(self, scenario, faults, disk):
        self.scenario, self._faults, self.disk = scenario, faults, disk
        self.size, self.schedule = scenario.ranks, scenario.schedule
        self.board, self.announced, self.sent = MemoryBoard(), {}, {}
        self.now = 1.0
        self.restarts_all = self._stops = self._stops_at_restart = self._may_lose_checkpoint = False
        self.stopped_after, self._restarts = [], {}
        self._processes = [self._start(rank) for rank in range(self.size)]

    def _start(self, rank):
        return Process(self, rank, lambda process: Worker(process).run())

    def on_event(self, process, name):
        """Inject the fault of an event, and return whether the turn of its process ends."""
        fault = self._faults.get(len(self.disk.events))
        self.disk.events.append((process.rank, name))
        if fault is Fault.STOP:
            self._stop()
        elif fault is not None:
            self._stops_at_restart |= fault is Fault.KILL_AND_STOP
            self.restarts_all |= fault is Fault.KILL_ALL
            self._may_lose_checkpoint |= self._stops  # the launcher reports a death in a stop as a failure
            raise Killed
        return process.rank == self.schedule.slow

    def _stop(self):
        self._stops = True
        self._restarts.clear()
        for process in self._processes:
            process.has_signal = True

    def run(self):
        """Return the results of the ranks, or None if another job has to resume the run."""
        try:
            for number in range(MOST_ROUNDS):
                self._round(number)
                if self.restarts_all:
                    return None
                if not self._restarts and not any(process.lives for process in self._processes):
                    return self._results()
            raise AssertionError("the job hangs")
        finally:
            for process in self._processes:
                process.kill()
                process.join()

    def _round(self, number):
        self.now += self.scenario.round_s
        for rank in range(self.size):
            if self._restarts.get(rank) == number:
                del self._restarts[rank]
                if self._stops_at_restart:
                    self._stop()
                else:
                    self._processes[rank] = self._start(rank)
            process = self._processes[rank]
            if not process.lives or self.restarts_all or (rank == self.schedule.slow and number % SLOW_ROUNDS):
                continue
            process.turn()
            if isinstance(process.error, Killed) and not self._stops:
                self._restarts[rank] = number + self.schedule.restart_rounds
            elif isinstance(process.error, NoMemberLeftError):
                self.restarts_all = True
            elif not isinstance(process.error, Killed | Stopped | JobOverError | None):
                raise process.error

    def _results(self):
        if not self._stops:
            return {process.rank: process.result for process in self._processes if process.result}
        saved = self.disk.checkpoint.at.updates if self.disk.checkpoint else 0
        # After a death one survivor may lack the last commit. If that one saves, the resume computes the step again.
        assert self._may_lose_checkpoint or saved >= min(self.stopped_after, default=0), "a stop has lost training"
        return None


def run(scenario, faults, disk=None):
    """Train to the end with faults at some numbers of events, resume after each stop, and check the result."""
    disk = disk or Disk()
    try:
        while (results := Job(scenario, faults, disk).run()) is None:
            pass
        check(scenario, results, disk)
    except Exception as error:
        moments = [f"{fault.value} at event {at} {disk.events[at]}" for at, fault in faults.items()]
        raise AssertionError(f"{error}\nafter {moments} in {scenario}\n" + "\n".join(disk.lines)) from error
    return disk


def check(scenario, results, disk):
    assert 0 in results, "rank 0 has not completed the script"
    if disk.deviations:
        assert scenario.may_deviate, f"there are deviations: {disk.deviations}"
        return
    for rank, (model, seen) in results.items():
        oracle = UnderDDP(rank, scenario.ranks)
        expected_model, expected_seen = scenario.script.run(oracle)
        for name, expected in vars(expected_model).items():
            assert getattr(model, name) == expected, f"wrong result: the {name} of rank {rank}"
        assert seen == expected_seen, f"wrong result: the numbers that rank {rank} has seen"
        assert disk.files == oracle.files, "wrong result: the files"


def explore(scenario, *kinds, faults=None):
    """Try a fault of the first kind at every event, with one of the second kind at every later event, and so on.

    Returns:
        The disks of all runs.
    """
    faults = faults or {}
    disks = [run(scenario, faults)]
    for at in range(max(faults, default=-1) + 1, len(disks[0].events)) if kinds else ():
        disks += explore(scenario, *kinds[1:], faults=faults | {at: kinds[0]})
    return disks
