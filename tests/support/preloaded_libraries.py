"""Jobs in forks of a process that has imported large libraries, because the imports take longer than a small job."""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import signal
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from support.commands import environment
from support.remote_objects import in_new_process, reaped, until

Program = Callable[[Sequence[str]], int]


class _Parent:
    def __init__(self, libraries: Sequence[str]) -> None:
        for library in libraries:
            importlib.import_module(library)
        gc.freeze()  # as in preloaded.py

    def start(self, folder: Path, program: Program, arguments: Sequence[str], variables: Mapping[str, str]) -> int:
        output = os.open(folder / "output", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        if pid := os.fork():
            os.close(output)
            return pid
        code = 1
        try:
            os.chdir(folder)
            os.dup2(output, 1)
            os.dup2(output, 2)
            os.environ.clear()
            os.environ.update(variables)
            code = program(arguments)
        except BaseException:
            traceback.print_exc()
        finally:
            sys.stdout.flush()
            os._exit(code)

    def exit_codes(self, pid: int) -> list[int]:
        """Return the exit code of a fork in a list, which is empty while it runs."""
        ended, status = os.waitpid(pid, os.WNOHANG)
        return [os.waitstatus_to_exitcode(status)] if ended else []


@contextlib.contextmanager
def preloaded(libraries: Sequence[str]) -> Iterator[Callable[[Path, Program, Sequence[str]], str]]:
    """Yield a function that runs a program in a folder, checks that it exits with code 0, and returns its output."""

    def run(folder: Path, program: Program, arguments: Sequence[str]) -> str:
        pid = parent.ask("start", folder, program, arguments, environment())
        try:
            (code,) = until(lambda: parent.ask("exit_codes", pid))
        except BaseException:
            os.kill(pid, signal.SIGTERM)
            raise
        output = (folder / "output").read_text()
        assert code == 0, output
        return output

    with reaped([in_new_process(_Parent, libraries)]) as (parent,):
        parent.answer()
        yield run
