"""The deprecated `gosgd train --detach`: the launcher moves to the background after the job's first step.

Until then the command waits, so that it can show why a job does not start and return the launcher's exit code.
"""

from __future__ import annotations

import contextlib
import os
import select
import shlex
import signal
import sys
import tempfile
from collections.abc import Sequence
from typing import IO

from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.launch.errors import DONE
from gosgd.launch.process_setup import DETACHED_ENV
from gosgd.launch.supervisor.job_spec import JobSpec
from gosgd.launch.supervisor.supervised_process import WorkerProcess
from gosgd.launch.supervisor.supervisor import SupervisorCallback

_POLL_INTERVAL_S = 0.05


class DetachCallback(SupervisorCallback):
    """Daemonizes the launcher. The constructor returns only in the child; the parent waits for startup and exits."""

    def __init__(self) -> None:
        # Buffer output in a temporary file, because the run directory does not exist yet.
        self._early_output = tempfile.TemporaryFile("w+", errors="backslashreplace")  # noqa: SIM115
        read_fd, self._write_fd = os.pipe()
        self._has_detached = False
        _flush_std_streams()
        if launcher_pid := os.fork():
            sys.exit(_wait_for_start(launcher_pid, read_fd, self._early_output))
        os.close(read_fd)
        os.setsid()
        with open(os.devnull) as devnull:  # noqa: PTH123
            os.dup2(devnull.fileno(), 0)
        _redirect_output(self._early_output)

    def attach_to_job(self, plan: JobSpec) -> None:
        self._directory = plan.directory
        if plan.method_traits.survives_any_loss:
            os.environ[DETACHED_ENV] = str(os.getpid())

    def prepare(self, job: ShmDirectory) -> None:
        self._members = JobMembers(job)

    def poll(self, workers: Sequence[WorkerProcess]) -> None:
        """After the job's first step, redirect output to the run directory and let the foreground process exit."""
        if self._has_detached or not self._members.total_steps():
            return
        self._has_detached = True
        path = self._directory.logs.absolute() / "launcher.log"
        with path.open("a") as log:
            log.write(_read_all(self._early_output))
            _redirect_output(log)
        instructions = (
            f"run directory  {self._directory.path}\n"
            f"process id     {os.getpid()}\n"
            f"follow it      tail -f {shlex.quote(str(path))}\n"
            f"stop it        kill {os.getpid()}\n"
        )
        with contextlib.suppress(BrokenPipeError):  # the foreground process was killed
            os.write(self._write_fd, os.fsencode(instructions))


def _wait_for_start(launcher_pid: int, read_fd: int, early_output: IO[str]) -> int:
    """Wait until the background job trains (print how to stop it) or exits (print its output). Return an exit code."""
    for signum in (signal.SIGINT, signal.SIGTERM):  # forward signals, so that Ctrl-C also stops the job
        signal.signal(signum, lambda signum, frame: os.kill(launcher_pid, signum))
    while not select.select([read_fd], [], [], _POLL_INTERVAL_S)[0]:
        exited_pid, status = os.waitpid(launcher_pid, os.WNOHANG)
        if exited_pid:
            print(_read_all(early_output), end="", file=sys.stderr)
            exit_code = os.waitstatus_to_exitcode(status)
            return exit_code if exit_code >= 0 else 128 - exit_code
    print(os.fsdecode(os.read(read_fd, 1 << 16)), end="")
    return DONE


def _read_all(file: IO[str]) -> str:
    _flush_std_streams()
    file.seek(0)
    return file.read()


def _redirect_output(file: IO[str]) -> None:
    for descriptor in (1, 2):
        os.dup2(file.fileno(), descriptor)


def _flush_std_streams() -> None:
    sys.stdout.flush()
    sys.stderr.flush()
