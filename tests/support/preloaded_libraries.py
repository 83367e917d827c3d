"""Runs jobs in forks of a process that has preloaded large libraries, whose imports take longer than a small job."""

import contextlib
import gc
import importlib
import multiprocessing
import os
import signal
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from support.commands import environment
from support.remote_objects import in_new_process, reaped, until

Program = Callable[[Sequence[str]], int]
LIBRARIES = (
    "accelerate",
    "lightning",
    "pytorch_lightning",
    "peft",
    "transformers.trainer",
    "transformers.models.auto.tokenization_auto",
    "transformers.models.gpt2.modeling_gpt2",
    "transformers.models.llama.modeling_llama",
    "torch.distributed.fsdp",
    # torch imports the following modules at the first call of a compiled function.
    "torch._dynamo.backends.cudagraphs",
    "torch._dynamo.backends.debugging",
    "torch._inductor.debug",
    "torch.distributed.tensor.experimental",
)


class _Parent:
    def __init__(self, libraries: Sequence[str]) -> None:
        gc.disable()
        for library in libraries:
            importlib.import_module(library)
        gc.freeze()  # so that garbage collections in the forks do not copy the libraries' objects
        gc.enable()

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
            # Reset multiprocessing to the state of a new interpreter, so that a script can start DataLoader workers.
            multiprocessing.current_process().daemon = False
            multiprocessing.set_start_method(None, force=True)
            code = program(arguments)
        except BaseException:
            traceback.print_exc()
        finally:
            sys.stdout.flush()
            os._exit(code)

    def exit_codes(self, pid: int) -> list[int]:
        """Return a list with the fork's exit code, or an empty list if the fork is still running."""
        ended, status = os.waitpid(pid, os.WNOHANG)
        return [os.waitstatus_to_exitcode(status)] if ended else []


@contextlib.contextmanager
def preloaded(libraries: Sequence[str] = LIBRARIES) -> Iterator[Callable[..., str]]:
    """Yield a function that runs a program in a folder, checks its exit code, and returns its output.

    Forks of this process may call it too.
    """
    lock = multiprocessing.get_context("fork").Lock()

    def ask(*call: object) -> Any:
        with lock:
            return parent.ask(*call)

    def run(
        folder: Path,
        program: Program,
        arguments: Sequence[str],
        expected_code: int = 0,
        variables: Mapping[str, str] | None = None,
    ) -> str:
        pid = ask("start", folder, program, arguments, {**environment(), **(variables or {})})
        try:
            (code,) = until(lambda: ask("exit_codes", pid))
        except BaseException:
            os.kill(pid, signal.SIGTERM)
            print((folder / "output").read_text())  # pytest shows this when the test fails
            raise
        output = (folder / "output").read_text()
        assert code == expected_code, f"exit code {code}, expected {expected_code}:\n{output}"
        return output

    with reaped([in_new_process(_Parent, libraries)]) as (parent,):
        parent.answer()
        yield run
