"""The deprecated `gosgd train --detach`: the launcher continues in the background once the job has made a step.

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
from gosgd.launch.process_setup import DETACHED
from gosgd.launch.supervisor.job_spec import JobSpec
from gosgd.launch.supervisor.supervised_process import WorkerProcess
from gosgd.launch.supervisor.supervisor import SupervisorCallback

_POLL_S = 0.05


class Background(SupervisorCallback):
    """Forks the launcher into a session of its own. The constructor returns only there; the command exits in it."""

    def __init__(self) -> None:
        # The run directory does not exist yet.
        self._early_output = tempfile.TemporaryFile("w+", errors="backslashreplace")  # noqa: SIM115
        reader, self._writer = os.pipe()
        self._announced = False
        _flush()
        if launcher := os.fork():
            sys.exit(_wait_for_start(launcher, reader, self._early_output))
        os.close(reader)
        os.setsid()
        with open(os.devnull) as nothing:  # noqa: PTH123
            os.dup2(nothing.fileno(), 0)
        _write_output_to(self._early_output)

    def follow(self, plan: JobSpec) -> None:
        """Name the job before it starts."""
        self._directory = plan.directory
        if plan.method_traits.survives_any_loss:
            os.environ[DETACHED] = str(os.getpid())

    def prepare(self, job: ShmDirectory) -> None:
        self._members = JobMembers(job)

    def poll(self, workers: Sequence[WorkerProcess]) -> None:
        """After the first step of the job, move the output to the run directory and let the command return."""
        if self._announced or not self._members.total_steps():
            return
        self._announced = True
        path = self._directory.logs.absolute() / "launcher.log"
        with path.open("a") as log:
            log.write(_content(self._early_output))
            _write_output_to(log)
        instructions = (
            f"run directory  {self._directory.path}\n"
            f"process id     {os.getpid()}\n"
            f"follow it      tail -f {shlex.quote(str(path))}\n"
            f"stop it        kill {os.getpid()}\n"
        )
        with contextlib.suppress(BrokenPipeError):  # the command has been killed
            os.write(self._writer, os.fsencode(instructions))


def _wait_for_start(launcher: int, reader: int, early_output: IO[str]) -> int:
    """Print the launcher's instructions, or its output if it ends before; returns the exit code of the command."""
    for number in (signal.SIGINT, signal.SIGTERM):  # an interrupted command leaves no job behind
        signal.signal(number, lambda number, frame: os.kill(launcher, number))
    while not select.select([reader], [], [], _POLL_S)[0]:
        ended, status = os.waitpid(launcher, os.WNOHANG)
        if ended:
            print(_content(early_output), end="", file=sys.stderr)
            code = os.waitstatus_to_exitcode(status)
            return code if code >= 0 else 128 - code
    print(os.fsdecode(os.read(reader, 1 << 16)), end="")
    return DONE


def _content(file: IO[str]) -> str:
    _flush()
    file.seek(0)
    return file.read()


def _write_output_to(file: IO[str]) -> None:
    for descriptor in (1, 2):
        os.dup2(file.fileno(), descriptor)


def _flush() -> None:
    sys.stdout.flush()
    sys.stderr.flush()
