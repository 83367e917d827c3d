"""Calls methods of objects that live in other processes or threads.

`in_new_process` and `in_a_thread` create such an object and return its `Handle`. The processes are forked from a server
that has already imported torch, so starting one takes a few hundredths of a second.
"""

import contextlib
import multiprocessing
import os
import signal
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from multiprocessing import reduction
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

PATIENCE_S = 300.0
"""The timeout for waits in tests. Only a hang exceeds it, even on a busy machine.

It is shorter than pytest's timeout per test (pyproject.toml), so that the failure says which wait timed out.
"""

_ENDING_S = 5.0

CONTEXT = multiprocessing.get_context("forkserver")
"""The multiprocessing context whose fork server creates the tests' subprocesses."""

_PRELOADED = [
    "support.no_collections",
    "torch.distributed.run",
    "torch.utils.serialization",
    "encodings.idna",
    "torch.nn.parallel",
    "torch._dynamo",
    "torch.utils.tensorboard",
]
_OF_TEST_MODULES = ["pytest", "hypothesis"]  # imported by the test modules that define remote objects
_OURS = [
    "gosgd.launch.cli.main",
    "gosgd.launch.cli.parser",
    "gosgd.launch.jobs.yaml_definition",
    "gosgd.launch.rendezvous.same_host",
    "gosgd.launch.rendezvous.open_job",
    "gosgd.launch.rendezvous.torchrun_handshake",
    "gosgd.extras.run.launcher.script_main",
    "gosgd.launch.workers.server_main",
    "gosgd.gossip.communication.parameter_server.server_process",
    "gosgd.trainers.local_step.model_sharding",
    "support.preloaded",
]
CONTEXT.set_forkserver_preload([*_PRELOADED, *_OF_TEST_MODULES, *_OURS])


class RemoteError(Exception):
    """An exception raised in a remote object, with its traceback as text."""


class Handle:
    """Calls the methods of a remote object."""

    def __init__(self, connection: Connection, runner: Any) -> None:
        self._connection = connection
        self.runner = runner
        self._asked = 0

    @property
    def pid(self) -> int:
        """The pid of the object's process, which is this process if the object lives in a thread."""
        return getattr(self.runner, "pid", os.getpid())

    def begin(self, name: str, *arguments: Any) -> None:
        """Start a method call without waiting for its result."""
        self._connection.send((name, arguments))
        self._asked += 1

    def answered(self) -> bool:
        """Return whether a result is available."""
        return self._connection.poll(0)

    def answer(self) -> Any:
        """Wait for the result of the oldest started call."""
        if not self._connection.poll(PATIENCE_S):
            raise TimeoutError(f"no answer within {PATIENCE_S} s")
        self._asked -= 1
        kind, value = self._connection.recv()
        if kind == "raised":
            raise RemoteError(value)
        return value

    def ask(self, name: str, *arguments: Any) -> Any:
        """Call a method and wait for its result."""
        assert not self._asked, "an earlier answer has not been collected"
        self.begin(name, *arguments)
        return self.answer()

    def signal(self, number: int) -> None:
        """Send a signal to the process. For SIGSTOP, wait until the process is suspended."""
        os.kill(self.pid, number)
        if number == signal.SIGSTOP:
            until(lambda: process_state(self.pid) == "T")

    def end(self) -> None:
        """End the process or thread."""
        if MEASURED and not self._asked:
            with contextlib.suppress(OSError):
                self._connection.send(None)
            self.runner.join(_ENDING_S)
        if self.runner.is_alive():
            self.kill()

    def kill(self) -> None:
        """Kill the process and wait for it; a thread ends after its current call."""
        if isinstance(self.runner, threading.Thread):
            with contextlib.suppress(OSError):
                self._connection.send(None)
        else:
            self.runner.kill()
        self.runner.join(PATIENCE_S)
        assert not self.runner.is_alive()
        self._connection.close()


MEASURED = "COVERAGE_PROCESS_CONFIG" in os.environ
"""Whether coverage is being measured. If so, subprocesses must exit normally to write their data."""


def process_state(pid: int) -> str:
    """Return a process's one-letter state from /proc, or an empty string if the process does not exist.

    /proc shows "Z" once the main thread has exited. But the process holds its locks and sockets until its last thread
    exits, so this function reports it as running until then.
    """
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except FileNotFoundError, ProcessLookupError:
        return ""
    state, threads = fields[0], int(fields[17])
    return "R" if state == "Z" and threads > 1 else state


def fill_descriptor_gaps() -> int:
    """Open files until this process's descriptor numbers have no gaps, and return the number of descriptors.

    The open-file limit bounds the highest descriptor number, so every gap would allow one more file. A process from the
    fork server starts with one gap for each of its siblings.
    """
    highest = max(int(path.name) for path in Path("/proc/self/fd").iterdir())
    while (descriptor := os.open(os.devnull, os.O_RDONLY)) < highest:
        pass
    return descriptor + 1


def until(ready: Callable[[], Any]) -> Any:
    """Wait until `ready()` is true and return its value."""
    deadline, pause = time.monotonic() + PATIENCE_S, 0.002
    while not (found := ready()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"not true within {PATIENCE_S} s: {ready}")
        time.sleep(pause)
        pause = min(1.5 * pause, 0.05)
    return found


class Descriptor:
    """Wraps a file descriptor so that it can be passed to a process created by the fork server."""

    def __init__(self, number: int) -> None:
        self.number = number

    def __reduce__(self) -> Any:
        return _taken, (reduction.DupFd(self.number),)


def _taken(copy: Any) -> int:
    return int(copy.detach())


def redirect_output(descriptors: Sequence[int]) -> None:
    """Make two descriptors the standard output and standard error of this process."""
    for number, descriptor in zip((1, 2), descriptors, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)


def in_new_process(make: Callable[..., Any], *arguments: Any, **environment: str) -> Handle:
    """Create an object in a new process, and return its `Handle`. Keyword arguments become environment variables.

    The process shares this process's stdout and stderr, so that pytest shows its output if the current test fails.
    """
    near, far = CONTEXT.Pipe()
    target = (far, make, arguments, {**os.environ, **environment}, [Descriptor(1), Descriptor(2)])
    process = CONTEXT.Process(target=_serve_in_process, name="remote object", args=target, daemon=True)
    process.start()
    far.close()
    return _started(Handle(near, process))


def in_a_thread(make: Callable[..., Any], *arguments: Any) -> Handle:
    """Create an object in a new thread."""
    near, far = CONTEXT.Pipe()
    thread = threading.Thread(target=_serve, args=(far, make, arguments), daemon=True)
    thread.start()
    return _started(Handle(near, thread))


def _started(handle: Handle) -> Handle:
    handle._asked = 1
    return handle


def _serve_in_process(
    connection: Connection, make: Callable[..., Any], arguments: Any, environment: dict[str, str], output: list[int]
) -> None:
    redirect_output(output)
    os.environ.clear()
    os.environ.update(environment)
    _serve(connection, make, arguments)


def _serve(connection: Connection, make: Callable[..., Any], arguments: Any) -> None:
    served: Any = None
    name: str | None = ""
    while name is not None:
        try:
            if name:
                answer = getattr(served, name)(*arguments)
            else:
                served, answer = make(*arguments), None
            reply = ("value", answer)
        except Exception:
            reply = ("raised", traceback.format_exc())
        try:
            connection.send(reply)
            name, arguments = connection.recv() or (None, ())
        except EOFError, OSError:
            return
    connection.close()


def answers(handles: Sequence[Handle]) -> list[Any]:
    """Wait for the oldest pending call of each handle, and return the results."""
    return [handle.answer() for handle in handles]


def ask_all(handles: Sequence[Handle], name: str, *arguments: Any) -> list[Any]:
    """Call the same method on all objects concurrently, and return the results."""
    for handle in handles:
        handle.begin(name, *arguments)
    return answers(handles)


@contextlib.contextmanager
def reaped(handles: list[Handle]) -> Iterator[list[Handle]]:
    """End all processes and threads in the list at the end of the block."""
    try:
        yield handles
    finally:
        for handle in handles:
            handle.end()
