"""Runs `gosgd` in a separate process, forked from a server that has already imported torch and gosgd.

This saves seconds of import time, and otherwise behaves like a new interpreter. A few tests start a real new one.
"""

import contextlib
import multiprocessing
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import SimpleNamespace

from support.interpreters import fork_shards
from support.remote_objects import CONTEXT, Descriptor, redirect_output

ROOT = Path(__file__).parent.parent.parent
_END_S = 40.0  # longer than the 30 s that torchrun gives its workers to exit


def gosgd(arguments: Sequence[str]) -> int:
    """Run `gosgd` in this process."""
    from gosgd.launch.cli.main import main

    fork_shards()
    return main(arguments)


def under_nohup(arguments: Sequence[str]) -> int:
    """Run `gosgd` in this process with SIGHUP ignored, as under nohup."""
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    return gosgd(arguments)


def with_endless_imports(arguments: Sequence[str]) -> int:
    """Run `gosgd` in this process, with a fork server that never finishes its imports."""
    from gosgd.launch.supervisor import fork_server

    fork_server.importlib = SimpleNamespace(import_module=lambda name: time.sleep(600))
    return gosgd(arguments)


def environment() -> dict[str, str]:
    """Return the environment for a subprocess, with the checkout and any CUDA emulator in PYTHONPATH."""
    stand_in = [os.environ["PYTHONPATH"]] if "STANDIN_GPUS" in os.environ else []
    return os.environ | {"PYTHONPATH": os.pathsep.join([str(ROOT), *stand_in])}


def main(arguments: Sequence[str], program: Callable[[Sequence[str]], int] = gosgd) -> int:
    """Run `gosgd` in the current directory, print its output, and return its exit code."""
    with Command(Path.cwd(), arguments, environment(), program) as process:
        try:
            code = process.wait()
        finally:
            process.kill()
        sys.stdout.write(process.output(0))
        sys.stderr.write(process.output(1))
    return code


class Command:
    """A process created by the fork server, with the subset of the `subprocess.Popen` interface that the tests use.

    Args:
        folder: working directory.
        arguments: command line arguments without the program name.
        environment: complete environment.
        program: importable function that runs in the process and returns its exit code.
        stderr: file descriptor for standard error; by default a temporary file that `output` reads.

    Attributes:
        returncode: None while the process runs, and negative if a signal killed it.
    """

    def __init__(
        self,
        folder: Path,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        program: Callable[[Sequence[str]], int] = gosgd,
        stderr: int | None = None,
    ) -> None:
        self.args = [str(program), *arguments]
        self._files = [tempfile.TemporaryFile("w+") for _ in range(2)]  # noqa: SIM115
        out, err = (file.fileno() for file in self._files)
        descriptors = [Descriptor(out), Descriptor(err if stderr is None else stderr)]
        target = (program, str(folder), list(arguments), dict(environment), descriptors)
        self._process = CONTEXT.Process(target=_run, args=target)
        self._process.start()

    @property
    def pid(self) -> int:
        assert self._process.pid is not None
        return self._process.pid

    @property
    def returncode(self) -> int | None:
        return self._process.exitcode

    def poll(self) -> int | None:
        """Return the exit code, or None if the process is still running."""
        return self._process.exitcode

    def send_signal(self, number: int) -> None:
        """Send a signal to the process if it is still running."""
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):  # the process has ended, but its exit code has not arrived
                os.kill(self.pid, number)

    def kill(self) -> None:
        """Send SIGKILL to the process if it is still running."""
        self.send_signal(signal.SIGKILL)

    def terminate(self) -> None:
        """Send SIGTERM to the process if it is still running."""
        self.send_signal(signal.SIGTERM)

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the end of the process and return its code.

        Raises:
            subprocess.TimeoutExpired: the process runs longer than `timeout` seconds.
        """
        self._process.join(timeout)
        code = self._process.exitcode
        if code is None:
            raise subprocess.TimeoutExpired(self.args, timeout or 0)
        return code

    def communicate(self, timeout: float | None = None) -> tuple[str, str]:
        """Wait for the end of the process and return its standard output and standard error."""
        self.wait(timeout)
        return self.output(0), self.output(1)

    def output(self, number: int) -> str:
        """Return what the process has written so far to standard output (`number` 0) or standard error (1)."""
        return Path(f"/proc/self/fd/{self._files[number].fileno()}").read_text()

    def __enter__(self) -> Command:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if kind is not None:  # after an exception, such as the test's timeout, the `join` below could hang forever
            self.terminate()
            self._process.join(_END_S)
            self.kill()
        self._process.join()
        for file in self._files:
            file.close()


def _run(
    program: Callable[[Sequence[str]], int],
    folder: str,
    arguments: list[str],
    environment: dict[str, str],
    descriptors: list[int],
) -> None:
    redirect_output(descriptors)
    sys.stdout, sys.stderr = open(1, "w", closefd=False), open(2, "w", buffering=1, closefd=False)  # noqa: SIM115
    os.environ.clear()
    os.environ.update(environment)
    tempfile.tempdir = None  # makes tempfile read TMPDIR again
    os.chdir(folder)
    multiprocessing.set_start_method(None, force=True)  # reset the start method, as in a new interpreter
    sys.exit(program(arguments))
