"""Runs a script once for each event at which a fault can happen, and compares each result with DDP's.

The state machine, the code that carries out its decisions, the membership agreement, the commits and the journal are
production code. The model, the launcher and the host are simulated. The search covers every possible moment of a fault.
Unlike the model checkers in tests/gossip, it tries only the interleavings that a `Schedule` produces, because the
production code blocks, so its state cannot be copied.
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
    """How the simulated processes are scheduled. In each round, each process runs until it has to wait.

    Attributes:
        slow: a rank that runs only in every fourth round, and only until its next event. It does not receive data that
            another process sent just before it was killed.
        restart_rounds: number of rounds between a worker failure and the restart.
    """

    slow: int | None = None
    restart_rounds: int = 8

    def loses_data(self, rank):
        return rank == self.slow


class Scenario(NamedTuple):
    """The configuration of a simulated job.

    Attributes:
        may_deviate: whether the job may report a deviation, in which case its result may differ from DDP's.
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
    """Everything that outlives a job: the checkpoint, the script's files, the logs and the list of events."""

    checkpoint: Any = None
    evaluated: dict = field(default_factory=dict)
    logs: dict = field(default_factory=dict)
    files: dict = field(default_factory=dict)
    writes: list = field(default_factory=list)
    lines: list = field(default_factory=list)
    deviations: list = field(default_factory=list)
    events: list = field(default_factory=list)


class Job:
    """One launch of all ranks. It restarts and shuts down processes by the same rules as `ScriptSupervisor`."""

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
        """Inject the fault planned for this event, if any. Return whether the process must yield to the others."""
        fault = self._faults.get(len(self.disk.events))
        self.disk.events.append((process.rank, name))
        if fault is Fault.STOP:
            self._stop()
        elif fault is not None:
            self._stops_at_restart |= fault is Fault.KILL_AND_STOP
            self.restarts_all |= fault is Fault.KILL_ALL
            self._may_lose_checkpoint |= self._stops  # the launcher reports a kill during shutdown as a failure
            raise Killed
        return process.rank == self.schedule.slow

    def _stop(self):
        self._stops = True
        self._restarts.clear()
        for process in self._processes:
            process.has_signal = True

    def run(self):
        """Return each rank's result, or None if the job ended early and a new job must resume the run."""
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
        # After a worker failure, one survivor may have missed the last commit. If that rank saves the checkpoint, the
        # resumed job computes the step again.
        assert self._may_lose_checkpoint or saved >= min(self.stopped_after, default=0), "a stop has lost training"
        return None


def run(scenario, faults, disk=None):
    """Train to the end, resuming after each shutdown, and check the result. `faults` maps event numbers to faults."""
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
    """Inject `kinds[0]` at every event, combined with `kinds[1]` at every later event, and so on.

    Returns:
        The `Disk` of every run.
    """
    faults = faults or {}
    disks = [run(scenario, faults)]
    for at in range(max(faults, default=-1) + 1, len(disks[0].events)) if kinds else ():
        disks += explore(scenario, *kinds[1:], faults=faults | {at: kinds[0]})
    return disks
