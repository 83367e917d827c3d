"""Kills, suspends or disconnects workers on a schedule, and records how long they take to recover.

The injector runs in the launcher's monitoring loop, and reads the workers' step counters from shared memory.
"""

import contextlib
import os
import random
import signal
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from gosgd.gossip.communication.membership.host_members import enable_partition_simulation
from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.launch.chaos.fault_schedule import Fault
from gosgd.launch.supervisor.supervised_process import WorkerProcess
from gosgd.launch.supervisor.supervisor import SupervisorCallback

_SNAPSHOT_PERIOD_S = 0.25


class ProgressSnapshot(NamedTuple):
    """The job's progress at one point in time."""

    time: float  # Unix timestamp
    steps: int  # summed over all workers; decreases when the whole job restarts from a checkpoint
    up: int  # number of healthy workers, which excludes killed, restarting and suspended ones
    finished: int  # number of workers that have completed all their steps


@dataclass
class WorkerRestart:
    """Recovery timeline of a killed worker. Times are Unix timestamps, or None until the event happens."""

    rank: int
    killed: float  # when the worker was killed
    generation: int  # restart count that the replacement process will have
    joined: float | None = None  # when the replacement process joined the job
    first_step: float | None = None  # when the replacement process took its first step
    killed_again: bool = False  # whether the replacement process was killed before its first step


class FaultInjector(SupervisorCallback):
    """Injects faults from the launcher's monitoring loop. With an empty schedule, it only records the job's progress.

    Args:
        schedule: faults sorted by time, which is counted from when every worker has taken its first step.
        prompt: if True, count the time from when the first worker joins, so that faults also hit the start-up.
        last: if True, also kill a random worker when the first worker finishes training, to test the shutdown.
        seed: random seed for choosing the worker that `last` kills.
    """

    def __init__(self, schedule: Sequence[Fault], prompt: bool = False, last: bool = False, seed: int = 0) -> None:
        self._schedule = list(schedule)
        self._start_on_first_join = prompt
        self._kill_at_end = last
        self._rng = random.Random(seed)
        self.began: float | None = None  # Unix time at which the fault schedule started
        self.events: list[dict[str, Any]] = []  # injected faults, with their times and workers
        self.snapshots: list[ProgressSnapshot] = []
        self.recoveries: list[WorkerRestart] = []
        self.down: list[tuple[int, float, float]] = []  # (rank, start, end) of each worker outage
        self._down_since: dict[int, float] = {}
        self._suspended: dict[int, tuple[int, float]] = {}  # rank -> (PID, time at which to resume it)
        self._pending_second_kills: dict[int, float] = {}  # rank -> seconds from its restart until it is killed again
        self._partition_sides: memoryview | None = None  # each rank's side (0 or 1) of the simulated network partition
        self._heal_time: float | None = None
        self._job_view: JobView | None = None

    def prepare(self, job: ShmDirectory) -> None:
        """Attach to the job's shared memory. Called before the workers start, and again whenever they all restart."""
        self._partition_sides = enable_partition_simulation(job)
        self._job_view = JobView.open(job)
        for recovery in self.recoveries:
            recovery.generation = 0

    def poll(self, workers: Sequence[WorkerProcess]) -> None:
        """Record the state of the job and inject the faults that are due."""
        assert self._job_view is not None
        view = self._job_view
        now = time.time()
        self._record_progress(view, workers, now)
        if self.began is None:
            steps = [view.status(worker_id).process_steps for worker_id in view.members()]
            ready = bool(steps) if self._start_on_first_join else len(steps) == len(workers) and all(steps)
            if not ready:
                return
            self.began = now
        self._end_faults(now)
        while self._schedule and now - self.began >= self._schedule[0].at_s:
            self._inject(self._schedule.pop(0), workers, view, now)
        for rank, delay in [*self._pending_second_kills.items()]:
            worker = workers[rank]
            if worker.pid is not None and worker.began > self._last_kill_time(rank) and now - worker.began >= delay:
                del self._pending_second_kills[rank]
                self._inject(Fault(0.0, "kill", (rank,)), workers, view, now)
        if self._kill_at_end and self.snapshots[-1].finished:
            self._kill_at_end = False
            self._inject(Fault(0.0, "kill", (self._rng.randrange(len(workers)),)), workers, view, now)

    def finish(self) -> None:
        """Resume all suspended workers and heal any network partition."""
        now = time.time()
        self._end_faults(now, force=True)
        for rank in [*self._down_since]:
            self._end_downtime(rank, now)

    def _inject(self, fault: Fault, workers: Sequence[WorkerProcess], view: JobView, now: float) -> None:
        victims: list[int] = []
        if fault.kind == "partition":
            assert self._partition_sides is not None
            for isolated_rank in fault.victims:
                self._partition_sides[isolated_rank] = 1
            self._heal_time = now + fault.for_s
            victims += fault.victims
        for preferred_rank in fault.victims if fault.kind != "partition" else ():
            rank = self._find_victim(workers, preferred_rank, victims)
            pid = None if rank is None else workers[rank].pid
            if rank is None or pid is None:
                continue
            victims.append(rank)
            self._down_since.setdefault(rank, now)
            if fault.kind == "stop":
                self._send_signal(pid, signal.SIGSTOP)
                self._suspended[rank] = (pid, now + fault.for_s)
            else:
                self._send_signal(pid, signal.SIGKILL)
                for recovery in self.recoveries:
                    recovery.killed_again = recovery.killed_again or (
                        recovery.rank == rank and recovery.first_step is None
                    )
                victim_id = view.newest(rank)
                self.recoveries.append(WorkerRestart(rank, now, 0 if victim_id is None else victim_id.generation + 1))
            if fault.kind == "kill_again":
                self._pending_second_kills[rank] = fault.for_s
        if victims:
            self.events.append({"time": now, "event": fault.kind, "workers": victims})

    def _find_victim(self, workers: Sequence[WorkerProcess], preferred_rank: int, victims: list[int]) -> int | None:
        """Return the first rank from `preferred_rank` on, wrapping around, that is running and not in `victims`."""
        ranks = [(preferred_rank + offset) % len(workers) for offset in range(len(workers))]
        candidates = [
            rank for rank in ranks if workers[rank].pid and rank not in self._suspended and rank not in victims
        ]
        return candidates[0] if candidates else None

    def _end_faults(self, now: float, force: bool = False) -> None:
        for rank, (pid, resume_time) in [*self._suspended.items()]:
            if force or now >= resume_time:
                del self._suspended[rank]
                self._send_signal(pid, signal.SIGCONT)
                self._end_downtime(rank, now)
                self.events.append({"time": now, "event": "continue", "workers": [rank]})
        if self._partition_sides is not None and self._heal_time is not None and (force or now >= self._heal_time):
            self._heal_time = None
            for rank in range(len(self._partition_sides)):
                self._partition_sides[rank] = 0
            self.events.append({"time": now, "event": "heal", "workers": []})

    def _send_signal(self, pid: int, signum: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signum)

    def _last_kill_time(self, rank: int) -> float:
        return max(recovery.killed for recovery in self.recoveries if recovery.rank == rank)

    def _end_downtime(self, rank: int, now: float) -> None:
        if rank in self._down_since:
            self.down.append((rank, self._down_since.pop(rank), now))

    def _record_progress(self, view: JobView, workers: Sequence[WorkerProcess], now: float) -> None:
        for recovery in self.recoveries:
            if recovery.first_step is None:
                self._update_recovery(recovery, view, workers[recovery.rank], now)
        if not self.snapshots or now - self.snapshots[-1].time >= _SNAPSHOT_PERIOD_S:
            steps = view.position()
            if self.snapshots and len(view.members()) < len(workers):  # restarting workers report no steps
                steps = self.snapshots[-1].steps
            num_finished = sum(view.status(worker_id).finished for worker_id in view.members())
            self.snapshots.append(ProgressSnapshot(now, steps, len(workers) - len(self._down_since), num_finished))

    def _update_recovery(self, recovery: WorkerRestart, view: JobView, worker: WorkerProcess, now: float) -> None:
        worker_id = view.newest(recovery.rank)
        if worker.began <= recovery.killed or worker_id is None or worker_id.generation < recovery.generation:
            return
        recovery.joined = recovery.joined or now
        if view.status(worker_id).process_steps:
            recovery.first_step = now
            if recovery.killed == self._last_kill_time(recovery.rank):
                self._end_downtime(recovery.rank, now)
