"""Manages a worker that consists of several processes, which train one model together with FSDP or DDP.

The worker's first process starts the other processes on the same host. They all exit together, so the launcher or
torchrun restarts them as a unit.
"""

import contextlib
import dataclasses
import importlib
import logging
import multiprocessing
import os
import resource
import signal
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from typing import NoReturn

from gosgd.gossip.communication.membership.shm_directory import remove_stale
from gosgd.gossip.runtime.job import REPLICA_DIR_ENV, SHM_DIR_ENV, Job
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.launch.errors import FAILED, FAILED_CHECK, INVALID_INPUT
from gosgd.launch.process_setup import (
    LAUNCHER_SIGNALS,
    PR_SET_PDEATHSIG,
    SUPERVISOR_ENV,
    end_process,
    fork_by_default,
    is_orphaned,
    prctl,
    python_path_env,
    restore_python_path,
)
from gosgd.launch.supervisor.exit_message import describe_exit
from gosgd.launch.supervisor.fork_server import fork
from gosgd.launch.supervisor.job_spec import Command

_SHARD_ENV = "GOSGD_SHARD"  # "INDEX COUNT ID": a child's rank in its FSDP or DDP group, the group's size and its ID
_SHUTDOWN_TIMEOUT_S = 60.0
_TRACEBACK_GRACE_S = 10.0
"""After a child process dies, how long to wait for this process to raise its own error with a traceback."""
_EXIT_CODE_TIMEOUT_S = 0.5  # how long to wait for a killed process's exit code after its connections have closed
_log = logging.getLogger("gosgd")


class ChildFailedCheckError(Exception):
    """A named check has stopped another process of this worker, which has reported it."""


class _ForkedProcess:
    """Runs a command in a fork of this process, which spares it the imports. It has the interface of `Popen`."""

    def __init__(self, command: Command, environment: dict[str, str]) -> None:
        self.returncode: int | None = None
        self._has_ended = threading.Event()
        self.pid = fork()
        if not self.pid:
            try:
                os.environ.update(environment)
                sys.argv = [command.module, *command.arguments]
                importlib.import_module(command.module).main(command.arguments)
            finally:
                os._exit(FAILED)
        threading.Thread(target=self._reap, name="gosgd-shard", daemon=True).start()

    def _reap(self) -> None:
        self.returncode = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        self._has_ended.set()

    def wait(self, timeout: float | None = None) -> int:
        self._has_ended.wait(timeout)
        if self.returncode is None:
            raise subprocess.TimeoutExpired(str(self.pid), timeout or 0)
        return self.returncode

    def kill(self) -> None:
        if self.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)


type _Child = subprocess.Popen[bytes] | _ForkedProcess


@contextlib.contextmanager
def group_processes(count: int, job: Job, command: Command, may_fork: bool = False) -> Iterator[Job]:
    """Spawn the other processes of this worker's FSDP or DDP group. Yield `job` with this process as group rank 0.

    All processes are terminated when the context exits or when any of them fails.

    Args:
        count: total number of processes in the worker.
        command: the command for the other processes, whose `main` must call `run_in_group`.
        may_fork: whether this process has not yet run any code of the user.
    """
    if count == 1:
        yield job
        return
    launch_id = f"{job.rank}-{os.getpid()}"
    arguments = [sys.executable, "-m", command.module, *command.arguments]
    # Only the fork server starts workers through multiprocessing, and only where forking is safe.
    forks = may_fork and multiprocessing.parent_process() is not None
    processes: list[_Child] = []
    for index in range(1, count):
        environment = os.environ | {
            "RANK": str(job.rank * count + index),
            "LOCAL_RANK": str(job.local_rank * count + index),
            "WORLD_SIZE": str(job.workers * count),
            **python_path_env(),
            SUPERVISOR_ENV: str(os.getpid()),
            _SHARD_ENV: f"{index} {count} {launch_id}",
        }
        environment[SHM_DIR_ENV if job.hosts is None or job.supervised else REPLICA_DIR_ENV] = str(job.directory.path)
        processes.append(
            _ForkedProcess(command, environment) if forks else subprocess.Popen(arguments, env=environment)
        )
    shutting_down = threading.Event()
    for index, process in enumerate(processes, 1):
        watch_args = (index, process, shutting_down, job)
        threading.Thread(target=_watch_child, args=watch_args, name="gosgd-shard", daemon=True).start()
    try:
        child_pids = tuple(process.pid for process in processes)
        yield dataclasses.replace(job, shard=Shard(0, count, start=launch_id, others=child_pids))
        deadline = time.monotonic() + _SHUTDOWN_TIMEOUT_S
        for process in processes:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(max(0.0, deadline - time.monotonic()))
    except (Exception, SystemExit) as error:
        if not isinstance(error, SystemExit) or error.code:
            _propagate_kill_signal(processes, job)
            _propagate_failed_check(processes)
        raise
    else:
        _propagate_failed_check(processes)
    finally:
        shutting_down.set()
        for process in processes:
            process.kill()
            process.wait()
        if job.hosts is not None and not job.supervised:
            remove_stale()  # delete the shared-memory directories that the child processes left behind


def _watch_child(index: int, process: _Child, shutting_down: threading.Event, job: Job) -> None:
    """Wait for a child process, and exit if it fails, since this process could otherwise hang in a collective."""
    exit_code = process.wait()
    if exit_code and not shutting_down.is_set():
        if exit_code != FAILED_CHECK:
            _log.error("process %d of this worker %s", index, describe_exit(exit_code))
        if not shutting_down.wait(_TRACEBACK_GRACE_S):
            _exit_with_child_status(exit_code, job)


def _propagate_kill_signal(processes: Sequence[_Child], job: Job) -> None:
    """If a signal killed a child, exit with the same signal, rather than with the connection error that it caused."""
    deadline = time.monotonic() + _EXIT_CODE_TIMEOUT_S
    while time.monotonic() < deadline and any(process.returncode is None for process in processes):
        time.sleep(0.01)
    for process in processes:
        if _was_killed(exit_code := process.returncode or 0):
            _exit_with_child_status(exit_code, job)


def _propagate_failed_check(processes: Sequence[_Child]) -> None:
    if any(process.returncode == FAILED_CHECK for process in processes):
        raise ChildFailedCheckError


def failed_check_exit_code(job: Job) -> int:
    """Return a worker's exit code after a failed check. Without gosgd's launcher, it is the one that the user sees."""
    return FAILED_CHECK if job.supervised else INVALID_INPUT


def _was_killed(exit_code: int) -> bool:
    return exit_code < 0 and -exit_code not in LAUNCHER_SIGNALS


def _exit_with_child_status(exit_code: int, job: Job) -> NoReturn:
    """Exit after a child process has failed, re-raising the signal that killed it, if any.

    The launcher and torchrun see only this process, and must be able to distinguish an OOM kill from an exception.
    """
    if not job.supervised:
        job.directory.release()
    if _was_killed(exit_code):
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # do not dump core: the crash was in the child
        os.kill(os.getpid(), -exit_code)
    os._exit(failed_check_exit_code(job) if exit_code == FAILED_CHECK else FAILED)


def run_in_group(main_fn: Callable[[Job], int]) -> NoReturn:
    """Entry point of a child in a worker's FSDP or DDP group: run `main_fn`, then exit with its return value.

    RANK, LOCAL_RANK and WORLD_SIZE count whole groups, and `job.shard` holds this process's index within its group.
    The child dies with its parent, and ignores stop signals unless `main_fn` handles them.
    """
    exit_code = FAILED
    restore_python_path()
    fork_by_default()
    with contextlib.suppress(OSError, AttributeError):  # prctl exists only on Linux
        prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    try:
        if not is_orphaned():
            # Ignore stop signals until training installs its handlers. The parent process coordinates the shutdown.
            for number in LAUNCHER_SIGNALS:
                if signal.getsignal(number) is not signal.SIG_IGN:  # keep ignored signals ignored, e.g. under nohup
                    signal.signal(number, lambda *_: None)
            # Log only warnings and errors, because INFO messages would duplicate the parent process's.
            logging.basicConfig(
                format="%(asctime)s %(levelname)s %(message)s", level=logging.WARNING, stream=sys.stderr, force=True
            )
            index, group_size, launch_id = os.environ[_SHARD_ENV].split()
            job = Job.from_environment(Shard(int(index), int(group_size), start=launch_id))
            # Datasets that shard by RANK must return the same samples in all processes of a worker.
            worker_env = {"RANK": job.rank, "LOCAL_RANK": job.local_rank, "WORLD_SIZE": job.workers}
            os.environ.update({name: str(number) for name, number in worker_env.items()})
            exit_code = main_fn(job)
    except Exception:
        traceback.print_exc()
    end_process(exit_code)
