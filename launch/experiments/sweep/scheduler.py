"""Trains the runs of a sweep on this machine, as many in parallel as its GPUs, CPUs and memory allow."""

import os
import signal
import sys
import time
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from gosgd.gossip.runtime.devices.device_assignment import find_accelerators
from gosgd.launch.experiments.sweep import attempt
from gosgd.launch.experiments.sweep.checks import CheckedRun
from gosgd.launch.experiments.sweep.progress import SweepPace, SweepProgress, work_of
from gosgd.launch.experiments.sweep.runs import State, SweepRun
from gosgd.launch.jobs.leading_imports import shared_libraries
from gosgd.launch.jobs.resources import Resources
from gosgd.launch.supervisor.exit_message import describe_exit
from gosgd.launch.supervisor.fork_server import ForkServer, ProcessSpec
from gosgd.launch.supervisor.interruption import StopSignalRecorder
from gosgd.trainers.config import RunConfig
from gosgd.utils.usable_memory import free_memory
from gosgd.utils.usable_processors import CPUS, usable_processors

_POLL_INTERVAL_S = 0.05
_VISIBLE_DEVICES_ENV = "CUDA_VISIBLE_DEVICES"
_RSS_UNIT_BYTES = 1 if sys.platform == "darwin" else 1024
_SHARED_BYTES = 150 * 10**6
"""The part of each process's resident memory that is torch's, and exists only once on a machine."""
_MEMORY_MARGIN = 2
"""A loop may need this many times its measured memory with another exchange method."""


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
    config: RunConfig
    resources: Resources
    gpus: list[str]


def _memory_key(config: RunConfig) -> str:
    """Return a key that is equal for simulated runs of the same loop with the same options, and "" for other runs."""
    return config.loop.model_dump_json() if config.loop and config.simulate else ""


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
        self._process_bytes: dict[str, int] = {}  # the largest process of the finished runs, by `_memory_key`
        self._pace = SweepPace()
        if machine.gpus:
            fork_server.close()  # start runs without forking, because GPU drivers are not fork-safe

    def train(self, runs: Sequence[CheckedRun], total: int, later_work: float = 0) -> int:
        """Train each run once. Return 0, or the signal number if a signal such as SIGINT interrupted the sweep.

        Args:
            total: total for the progress bar, which includes runs that were completed earlier.
            later_work: the most `work_of` the runs that may follow, which the remaining time includes.
        """
        pending_runs = deque(runs)
        max_runs = min(len(runs), self._max_parallel_runs or len(runs))
        configs = {run.name: run.config() for run, _ in runs}
        work = {name: work_of(config) for name, config in configs.items()}
        progress = SweepProgress(total - len(runs), total, work, later_work, self._pace)
        with StopSignalRecorder() as interruption, progress:
            try:
                while (pending_runs or self._active_runs) and not interruption.signal:
                    while pending_runs:
                        run, estimate = pending_runs[0]
                        resources = self._with_measured_memory(configs[run.name], estimate)
                        if not self._can_start(resources):
                            break
                        self._start(pending_runs.popleft().run, configs[run.name], resources, max_runs, progress)
                    time.sleep(_POLL_INTERVAL_S)
                    self._reap_finished(progress, interruption)
                    progress.update()
            finally:
                self._stop(progress, interruption)
        return interruption.signal

    def _with_measured_memory(self, config: RunConfig, estimate: Resources) -> Resources:
        """Replace the generous guess for a simulated loop, once a run of the same loop has shown what it needs."""
        if estimate.gpus or not (process_bytes := self._process_bytes.get(_memory_key(config))):
            return estimate
        processes = config.run.workers * config.train.processes
        own_bytes = _MEMORY_MARGIN * processes * max(0, process_bytes - _SHARED_BYTES)
        return estimate._replace(memory=min(estimate.memory, process_bytes + own_bytes))

    def _can_start(self, resources: Resources) -> bool:
        if not self._fork_server.ready or len(self._active_runs) == self._max_parallel_runs:
            return False
        used_resources = [active_run.resources for active_run in self._active_runs.values()]
        return not used_resources or self._machine.has_room_for([*used_resources, resources])

    def _start(
        self, run: SweepRun, config: RunConfig, resources: Resources, max_runs: int, progress: SweepProgress
    ) -> None:
        used_gpus = {gpu for active_run in self._active_runs.values() for gpu in active_run.gpus}
        gpus = [gpu for gpu in self._machine.gpus if gpu not in used_gpus][: resources.gpus]
        environment = {_VISIBLE_DEVICES_ENV: ",".join(gpus)} if gpus else {}
        environment[CPUS] = str(self._machine.cpus_per_run(resources, max_runs))
        arguments = [str(run.folder.absolute()), run.name, str(os.getpid())]
        devnull = Path(os.devnull)  # the child redirects its output to the run's log file itself
        progress.on_run_start(run, gpus)
        spec = ProcessSpec("gosgd-train", attempt.__name__, arguments, environment, devnull, devnull)
        self._fork_server.libraries = shared_libraries(config)
        self._active_runs[self._fork_server.start(spec)] = _ActiveRun(run, config, resources, gpus)

    def _reap_finished(self, progress: SweepProgress, interruption: StopSignalRecorder) -> None:
        for pid in list(self._active_runs):
            has_ended, status, usage = os.wait4(pid, os.WNOHANG)
            if not has_ended:
                continue
            run, config, *_ = self._active_runs.pop(pid)
            if (key := _memory_key(config)) and run.state() is State.FINISHED:
                self._process_bytes[key] = max(self._process_bytes.get(key, 0), usage.ru_maxrss * _RSS_UNIT_BYTES)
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
