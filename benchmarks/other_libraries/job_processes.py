"""Starts, monitors and ends the processes of one job."""

import contextlib
import json
import os
import select
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

import numpy as np
import torch
from torch import nn

from benchmarks.other_libraries.job_files import DATA, MODEL, StepLog, Steps, Task
from benchmarks.other_libraries.worker import EXIT, RESULT, STARTED
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import SHM_DIR_ENV

ROOT = Path(__file__).parents[2]
_POLL_S = 0.002
_KILLED_S = 5.0
_START_S = 120.0
FINISHED = "goes on"
HANGS = "hangs"
FAILED = "ends with an error"


@dataclass
class JobResult:
    """Result of a job.

    Attributes:
        outcome: `goes on` if worker 0 made all its steps.
        message: the last line of a worker that failed.
        killed: time at which the last worker was killed, in seconds of the monotonic clock.
        ended: time at which the job ended or hung, on the same clock.
        steps: logged steps of each worker.
        results: result files of the workers that finished.
    """

    outcome: str = FINISHED
    message: str = ""
    killed: float | None = None
    ended: float = 0.0
    steps: list[Steps] = field(default_factory=list)
    results: list[dict[str, Any]] = field(default_factory=list)


class ForkServer:
    """Process that has imported a library and forks the workers of each job.

    Args:
        python: interpreter of the library's environment.
        module: module of the engine.
    """

    def __init__(self, python: Path, module: str) -> None:
        environment = {key: value for key, value in os.environ.items() if not key.startswith(("PYTHON", "TORCH"))}
        self._process = subprocess.Popen(
            [str(python), "-m", "benchmarks.other_libraries.worker", module],
            cwd=ROOT,
            env={**environment, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"},  # one host: no name to resolve
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.communicate()

    def fork(self, folder: Path, name: str, environment: dict[str, str]) -> int:
        """Start a process of a job and return its process ID.

        Raises:
            ChildProcessError: the process could not be started.
        """
        order = json.dumps({"folder": str(folder), "name": name, "environment": environment}) + "\n"
        assert self._process.stdin is not None and self._process.stdout is not None
        told = b""
        with contextlib.suppress(BrokenPipeError):
            self._process.stdin.write(order.encode())
            self._process.stdin.flush()
            if select.select([self._process.stdout], [], [], _START_S)[0]:
                told = self._process.stdout.readline()
        if not told:
            raise ChildProcessError(f"the library was not imported within {_START_S:.0f} s, or its process has ended")
        return int(told)


def run(
    fork_server: ForkServer, task: Task, model: nn.Module, images: tuple[Any, Any], patience_s: float, limit_s: float
) -> JobResult:
    """Run a job until it ends, fails or hangs.

    Args:
        fork_server: fork server of the engine.
        patience_s: a job without any step for this time counts as hanging and is stopped.
        limit_s: maximum duration of a job.
    """
    with tempfile.TemporaryDirectory(prefix="peers-") as name, _started(fork_server, task, Path(name)) as begin:
        folder = Path(name)
        torch.save(model, folder / MODEL)
        np.savez(folder / DATA, x=images[0], y=images[1])
        task.write(folder)
        try:
            processes = begin()
        except ChildProcessError as error:
            return JobResult(FAILED, str(error))
        job_result = _watch(processes, StepLog(folder, task), task, folder, patience_s, limit_s)
        job_result.steps = [StepLog(folder, task).steps(rank) for rank in range(task.workers)]
        told = (folder / RESULT.format(rank=rank) for rank in range(task.workers))
        job_result.results = [json.loads(path.read_text()) for path in told if path.is_file()]
        return job_result


@contextlib.contextmanager
def _started(fork_server: ForkServer, task: Task, folder: Path) -> Iterator[Callable[[], dict[str, int]]]:
    """Yield a function that starts the processes and returns their process IDs; kill them at the end."""
    directory = ShmDirectory.create(task.workers, task.workers) if task.module == "gosgd_engines" else None
    processes: dict[str, int] = {}

    def begin() -> dict[str, int]:
        for name in [*map(str, range(task.workers)), *(["server"] if task.needs_server else [])]:
            workers = str(task.workers)
            environment = {"RANK": name, "LOCAL_RANK": name, "WORLD_SIZE": workers, "LOCAL_WORLD_SIZE": workers}
            if directory is not None:
                environment[SHM_DIR_ENV] = str(directory.path)
            processes[name] = fork_server.fork(folder, name, environment)
        return dict(processes)

    try:
        yield begin
    finally:
        for name, process in processes.items():
            _kill(process, folder / f"{EXIT}{name}")
        if directory is not None:
            directory.remove()


def _kill(process: int, gone: Path) -> None:
    """Kill the process group of a worker and wait for its end."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process, signal.SIGKILL)
    deadline = time.monotonic() + _KILLED_S
    while not gone.exists() and time.monotonic() < deadline:
        time.sleep(_POLL_S)


def _watch(
    processes: dict[str, int],
    step_log: StepLog,
    task: Task,
    folder: Path,
    patience_s: float,
    limit_s: float,
) -> JobResult:
    job_result, last = JobResult(), task.workers - 1
    began = moved = time.monotonic()
    seen = 0
    while True:
        time.sleep(_POLL_S)
        now = job_result.ended = time.monotonic()
        if task.killed_at and job_result.killed is None and step_log.count(last) >= task.killed_at:
            job_result.killed = moved = now
            _kill(processes.pop(str(last)), folder / f"{EXIT}{last}")
        codes = {name: _code(folder / f"{EXIT}{name}") for name in processes}
        # A worker that fails while it closes has finished its work.
        done = [name for name in codes if (folder / RESULT.format(rank=name)).is_file()]
        failed = next((name for name, code in codes.items() if code and name not in done), None)
        if failed is not None:
            job_result.outcome = FAILED
            job_result.message = _last_line(folder / f"{failed}.log")
            return job_result
        if len(done) == len(processes) - task.needs_server and all(codes[name] is not None for name in done):
            return job_result
        made = sum(step_log.count(int(name)) for name in codes if name != "server")
        if made != seen or not step_log.reached(STARTED):
            seen, moved = made, now
        training = step_log.count(0) < task.steps and step_log.reached(STARTED)
        if training and now - moved > patience_s:
            job_result.outcome = HANGS
            job_result.message = f"no step for {patience_s:.0f} s, then stopped"
            return job_result
        if now - began > limit_s or (now - began > _START_S and not step_log.reached(STARTED)):
            job_result.outcome = HANGS
            job_result.message = f"stopped after {now - began:.0f} s: {_last_line(folder / '0.log')}"
            return job_result


def _code(path: Path) -> int | None:
    """Exit code of a process; None while it runs."""
    try:
        text = path.read_text()
    except FileNotFoundError:
        return None
    return int(text) if text else None


def _last_line(log: Path) -> str:
    lines = [line.strip() for line in log.read_text(errors="replace").splitlines() if line.strip()]
    told = [line for line in lines if "Error" in line]
    return ([*lines, *told] or ["no output"])[-1][:300]
