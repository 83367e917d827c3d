"""Trains the runs of a sweep on this machine, as many in parallel as its GPUs, CPUs and memory allow."""

from __future__ import annotations

import os
import signal
import time
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from gosgd.gossip.runtime.devices.device_assignment import find_accelerators
from gosgd.launch.experiments.sweep import attempt
from gosgd.launch.experiments.sweep.checks import CheckedRun
from gosgd.launch.experiments.sweep.progress import SweepProgress, work_of
from gosgd.launch.experiments.sweep.runs import State, SweepRun
from gosgd.launch.jobs.leading_imports import shared_libraries
from gosgd.launch.jobs.resources import Resources
from gosgd.launch.supervisor.exit_message import describe_exit
from gosgd.launch.supervisor.fork_server import ForkServer, ProcessSpec
from gosgd.launch.supervisor.interruption import StopSignalRecorder
from gosgd.utils.usable_memory import free_memory
from gosgd.utils.usable_processors import CPUS, usable_processors

_POLL_INTERVAL_S = 0.05
_VISIBLE_DEVICES_ENV = "CUDA_VISIBLE_DEVICES"


class Machine(NamedTuple):
    """The hardware resources available to a sweep."""

    cpus: int
    memory: int  # bytes
    gpus: Sequence[str] = ()  # device identifiers, as used in CUDA_VISIBLE_DEVICES
    allows_parallel_runs: bool = True  # False for non-CUDA accelerators, which cannot be split among runs

    @classmethod
    def detect(cls) -> Machine:
        """Detect this machine's resources. This initializes CUDA, after which this process cannot safely fork."""
        accelerators = find_accelerators()
        visible_ids = os.environ.get(_VISIBLE_DEVICES_ENV) if accelerators.kind == "cuda" else None
        gpus = [visible_ids.split(",")[index].strip() if visible_ids else str(index) for index in accelerators.names]
        return cls(usable_processors(), free_memory(), gpus, allows_parallel_runs=accelerators.kind in ("cpu", "cuda"))

    def has_room_for(self, runs: Sequence[Resources]) -> bool:
        """Return whether the runs fit at once. GPU runs count one CPU per GPU, so CPU demand leaves no GPU idle."""
        return (
            self.allows_parallel_runs
            and sum(run.gpus for run in runs) <= len(self.gpus)
            and sum(run.gpus or run.cpus for run in runs) <= self.cpus
            and sum(run.memory for run in runs) <= self.memory
        )

    def cpus_per_run(self, resources: Resources, max_runs: int) -> int:
        """Divide the CPUs evenly among as many runs of this size as fit at once (at most `max_runs`)."""
        num_runs = 1
        while num_runs < max_runs and self.has_room_for([resources] * (num_runs + 1)):
            num_runs += 1
        return self.cpus // num_runs


class _ActiveRun(NamedTuple):
    run: SweepRun
    resources: Resources
    gpus: list[str]


class Scheduler:
    """Runs each sweep run in a separate process.

    Args:
        fork_server: forks each run from a process with torch preloaded. Start it before importing any user code.
        parallel: maximum number of concurrent runs, or None for as many as fit.
    """

    def __init__(self, fork_server: ForkServer, machine: Machine, parallel: int | None = None) -> None:
        self._fork_server = fork_server
        self._machine = machine
        self._max_parallel_runs = parallel
        self._active_runs: dict[int, _ActiveRun] = {}
        if machine.gpus:
            fork_server.close()  # start runs without forking, because GPU drivers are not fork-safe

    def train(self, runs: Sequence[CheckedRun], total: int, later_work: float = 0) -> int:
        """Train each run once. Return 0, or the signal number if a signal such as SIGINT interrupted the sweep.

        Args:
            total: total for the progress bar, which includes runs that were completed earlier.
            later_work: the expected `work_of` the runs that will follow, which the remaining time includes.
        """
        pending_runs = deque(runs)
        max_runs = min(len(runs), self._max_parallel_runs or len(runs))
        work = {run.name: work_of(run.config()) for run, _ in runs}
        progress = SweepProgress(total - len(runs), total, work, later_work)
        with StopSignalRecorder() as interruption, progress:
            try:
                while (pending_runs or self._active_runs) and not interruption.signal:
                    while pending_runs and self._can_start(pending_runs[0].resources):
                        self._start(pending_runs.popleft(), max_runs, progress)
                    time.sleep(_POLL_INTERVAL_S)
                    self._reap_finished(progress, interruption)
                    progress.update()
            finally:
                self._stop(progress, interruption)
        return interruption.signal

    def _can_start(self, resources: Resources) -> bool:
        if not self._fork_server.ready or len(self._active_runs) == self._max_parallel_runs:
            return False
        used_resources = [active_run.resources for active_run in self._active_runs.values()]
        return not used_resources or self._machine.has_room_for([*used_resources, resources])

    def _start(self, checked_run: CheckedRun, max_runs: int, progress: SweepProgress) -> None:
        run, resources = checked_run
        used_gpus = {gpu for active_run in self._active_runs.values() for gpu in active_run.gpus}
        gpus = [gpu for gpu in self._machine.gpus if gpu not in used_gpus][: resources.gpus]
        environment = {_VISIBLE_DEVICES_ENV: ",".join(gpus)} if gpus else {}
        environment[CPUS] = str(self._machine.cpus_per_run(resources, max_runs))
        arguments = [str(run.folder.absolute()), run.name, str(os.getpid())]
        devnull = Path(os.devnull)  # the child redirects its output to the run's log file itself
        progress.on_run_start(run, gpus)
        spec = ProcessSpec("gosgd-train", attempt.__name__, arguments, environment, devnull, devnull)
        self._fork_server.libraries = shared_libraries(run.config())
        self._active_runs[self._fork_server.start(spec)] = _ActiveRun(run, resources, gpus)

    def _reap_finished(self, progress: SweepProgress, interruption: StopSignalRecorder) -> None:
        for pid in list(self._active_runs):
            has_ended, status = os.waitpid(pid, os.WNOHANG)
            if not has_ended:
                continue
            run = self._active_runs.pop(pid).run
            exit_code = os.waitstatus_to_exitcode(status)
            was_stopped = interruption.signal or exit_code == os.EX_TEMPFAIL
            if not was_stopped and run.state() in (State.UNFINISHED, State.PENDING):
                run.record_failure(f"its launcher {describe_exit(exit_code)}")
            progress.ended(run)

    def _stop(self, progress: SweepProgress, interruption: StopSignalRecorder) -> None:
        """Send SIGTERM to the active runs and wait for them. Another Ctrl-C repeats it, forcing an immediate exit."""
        forwarded_repeat = None
        while self._active_runs:
            if forwarded_repeat != interruption.repeat_count:
                forwarded_repeat = interruption.repeat_count
                for pid in self._active_runs:
                    os.kill(pid, signal.SIGTERM)
                    os.kill(pid, signal.SIGCONT)  # a suspended process cannot handle SIGTERM
            time.sleep(_POLL_INTERVAL_S)
            self._reap_finished(progress, interruption)
