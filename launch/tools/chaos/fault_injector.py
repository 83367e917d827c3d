"""Injects scheduled faults into the workers of a supervised job and records their recovery.

It runs at every poll of the supervisor and reads the workers' counters in shared memory.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from gosgd.gossip.communication.membership.host_members import make_partition
from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.launch.supervisor.supervised_process import WorkerProcess
from gosgd.launch.supervisor.supervisor import SupervisorCallback
from gosgd.launch.tools.chaos.fault_schedule import Fault

_SNAPSHOT_PERIOD_S = 0.25


class JobState(NamedTuple):
    """State of the job at one time.

    Attributes:
        time: of `time.time`.
        steps: local steps of all workers; after a common restart, counted from the step at which they continue.
        up: workers that are not dead, joining or stopped.
        finished: workers that have made all their local steps.
    """

    time: float
    steps: int
    up: int
    finished: int


@dataclass
class WorkerRestart:
    """Recovery of a killed worker. Times are those of `time.time`, None until they are reached.

    Attributes:
        killed: when it was killed.
        generation: number of processes that had joined with this rank before.
        joined: when its next process joined the job.
        first_step: when it made its first local step.
        killed_again: whether it was killed before its first step.
    """

    rank: int
    killed: float
    generation: int
    joined: float | None = None
    first_step: float | None = None
    killed_again: bool = False


class FaultInjector(SupervisorCallback):
    """Injects faults into the job of a supervisor; with an empty schedule it only records.

    Args:
        schedule: sorted by time; its clock starts when every worker has made its first step.
        prompt: start the clock when the first worker has joined.
        last: also kill a random worker when the first one has made all its steps.
        seed: for the choice of that worker.

    Attributes:
        began: when the clock started.
        events: injected faults with their times and workers.
        snapshots: states of the job, several per second.
        recoveries: of killed workers.
        down: (rank, from, to) of the periods in which a worker was dead, joining or stopped.
    """

    def __init__(self, schedule: Sequence[Fault], prompt: bool = False, last: bool = False, seed: int = 0) -> None:
        self._schedule = list(schedule)
        self._prompt = prompt
        self._last = last
        self._generator = random.Random(seed)
        self.began: float | None = None
        self.events: list[dict[str, Any]] = []
        self.snapshots: list[JobState] = []
        self.recoveries: list[WorkerRestart] = []
        self.down: list[tuple[int, float, float]] = []
        self._down_since: dict[int, float] = {}
        self._stopped: dict[int, tuple[int, float]] = {}
        self._again: dict[int, float] = {}
        self._sides: memoryview | None = None
        self._partition_ends: float | None = None
        self._view: JobView | None = None

    def prepare(self, job: ShmDirectory) -> None:
        """Observe a job; called before its workers start, and before all of them restart."""
        self._sides = make_partition(job)
        self._view = JobView.open(job)
        for one in self.recoveries:
            one.generation = 0

    def poll(self, workers: Sequence[WorkerProcess]) -> None:
        """Record the state of the job and inject the faults that are due."""
        assert self._view is not None
        view = self._view
        now = time.time()
        self._record(view, workers, now)
        if self.began is None:
            steps = [view.status(member).process_steps for member in view.members()]
            ready = bool(steps) if self._prompt else len(steps) == len(workers) and all(steps)
            if not ready:
                return
            self.began = now
        self._end_faults(now)
        while self._schedule and now - self.began >= self._schedule[0].at_s:
            self._inject(self._schedule.pop(0), workers, view, now)
        for rank, delay in [*self._again.items()]:
            worker = workers[rank]
            if worker.pid is not None and worker.began > self._killed(rank) and now - worker.began >= delay:
                del self._again[rank]
                self._inject(Fault(0.0, "kill", (rank,)), workers, view, now)
        if self._last and self.snapshots[-1].finished:
            self._last = False
            self._inject(Fault(0.0, "kill", (self._generator.randrange(len(workers)),)), workers, view, now)

    def finish(self) -> None:
        """End all stops and partitions."""
        now = time.time()
        self._end_faults(now, everything=True)
        for rank in [*self._down_since]:
            self._end_downtime(rank, now)

    def _inject(self, fault: Fault, workers: Sequence[WorkerProcess], view: JobView, now: float) -> None:
        victims: list[int] = []
        if fault.kind == "partition":
            assert self._sides is not None
            for isolated in fault.victims:
                self._sides[isolated] = 1
            self._partition_ends = now + fault.for_s
            victims += fault.victims
        for wanted in fault.victims if fault.kind != "partition" else ():
            rank = self._find_victim(workers, wanted, victims)
            pid = None if rank is None else workers[rank].pid
            if rank is None or pid is None:
                continue
            victims.append(rank)
            self._down_since.setdefault(rank, now)
            if fault.kind == "stop":
                self._signal(pid, signal.SIGSTOP)
                self._stopped[rank] = (pid, now + fault.for_s)
            else:
                self._signal(pid, signal.SIGKILL)
                for one in self.recoveries:
                    one.killed_again = one.killed_again or (one.rank == rank and one.first_step is None)
                killed = view.newest(rank)
                self.recoveries.append(WorkerRestart(rank, now, 0 if killed is None else killed.generation + 1))
            if fault.kind == "kill_again":
                self._again[rank] = fault.for_s
        if victims:
            self.events.append({"time": now, "event": fault.kind, "workers": victims})

    def _find_victim(self, workers: Sequence[WorkerProcess], wanted: int, victims: list[int]) -> int | None:
        """The wanted worker, or the next one whose process runs."""
        ranks = [(wanted + turn) % len(workers) for turn in range(len(workers))]
        free = [rank for rank in ranks if workers[rank].pid and rank not in self._stopped and rank not in victims]
        return free[0] if free else None

    def _end_faults(self, now: float, everything: bool = False) -> None:
        for rank, (pid, until) in [*self._stopped.items()]:
            if everything or now >= until:
                del self._stopped[rank]
                self._signal(pid, signal.SIGCONT)
                self._end_downtime(rank, now)
                self.events.append({"time": now, "event": "continue", "workers": [rank]})
        if self._sides is not None and self._partition_ends is not None and (everything or now >= self._partition_ends):
            self._partition_ends = None
            for rank in range(len(self._sides)):
                self._sides[rank] = 0
            self.events.append({"time": now, "event": "heal", "workers": []})

    def _signal(self, pid: int, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)

    def _killed(self, rank: int) -> float:
        return max(one.killed for one in self.recoveries if one.rank == rank)

    def _end_downtime(self, rank: int, now: float) -> None:
        if rank in self._down_since:
            self.down.append((rank, self._down_since.pop(rank), now))

    def _record(self, view: JobView, workers: Sequence[WorkerProcess], now: float) -> None:
        for one in self.recoveries:
            if one.first_step is None:
                self._follow(one, view, workers[one.rank], now)
        if not self.snapshots or now - self.snapshots[-1].time >= _SNAPSHOT_PERIOD_S:
            steps = view.position()
            if self.snapshots and len(view.members()) < len(workers):  # all restart, and some have not joined yet
                steps = self.snapshots[-1].steps
            finished = sum(view.status(member).finished for member in view.members())
            self.snapshots.append(JobState(now, steps, len(workers) - len(self._down_since), finished))

    def _follow(self, one: WorkerRestart, view: JobView, worker: WorkerProcess, now: float) -> None:
        member = view.newest(one.rank)
        if worker.began <= one.killed or member is None or member.generation < one.generation:
            return
        one.joined = one.joined or now
        if view.status(member).process_steps:
            one.first_step = now
            if one.killed == self._killed(one.rank):
                self._end_downtime(one.rank, now)
