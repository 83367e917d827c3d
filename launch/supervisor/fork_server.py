"""Starts worker processes quickly, as forks of a process that has imported torch.

A fresh interpreter takes seconds to import torch, at the start of a job and at every restart. A fork takes hundredths
of a second and shares the memory of the imported modules.

The server is forked from the launcher before the configuration is read, so it has imported no user modules and has only
its standard streams open. Workers are double-forked and reparented to the launcher. The launcher therefore receives
their exit codes, and killing the server does not affect them. Each worker sends its PID to the launcher and exits if
the launcher has stopped waiting for it, so no worker is started twice.

With multiprocessing's fork server, the first worker starts 3.5 s later, because that server imports torch in a new
interpreter, and all exit codes are lost if the server is killed.

For requests with `libraries`, the server forks a second one that imports them. That one exits when a request names
other libraries, or if an import turns out to be unsafe, so the first server always stays clean.

GPU drivers are not fork-safe. If workers may use accelerators, the supervisor closes the server and spawns them.
"""

import atexit
import contextlib
import dataclasses
import gc
import importlib
import json
import logging
import multiprocessing
import os
import select
import signal
import socket
import subprocess
import sys
import time
import warnings
import weakref
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from typing import Any, NoReturn, Self

import numpy as np
import torch

from gosgd.launch.process_setup import LAUNCHER_SIGNALS, PR_SET_PDEATHSIG, prctl, python_path_env
from gosgd.launch.supervisor.library_preloading import preload
from gosgd.utils.errors import UserError

START_METHOD_ENV = "GOSGD_START_METHOD"  # set to `spawn` to start all workers in fresh interpreters

# Modules imported once before forking. torch._dynamo is listed because every optimizer's first step imports it.
_PRELOADED_MODULES = (
    "gosgd.launch.cli.train",  # hyperparameter sweeps fork one `gosgd train` process per run
    "gosgd.launch.workers.yaml_main",
    "gosgd.launch.workers.yaml_worker",
    "gosgd.launch.workers.server_main",
    "gosgd.gossip.communication.parameter_server.server_process",
    "torch._dynamo",
    "torch.utils.serialization",
)
_RESPONSE_TIMEOUT_S = 10.0
_IMPORT_TIMEOUT_S = 60.0
_MAX_MESSAGE_BYTES = 1 << 18
_PR_SET_NAME, _PR_SET_CHILD_SUBREAPER = 15, 36
_MAX_LIBRARIES = 250  # an exit code tells which of them is unsafe
_unsafe_libraries: set[str] = set()  # the runs of a sweep inherit it, and do not try them again


@dataclass(frozen=True)
class ProcessSpec:
    """Describes a process to start in a new session, with stdin redirected to /dev/null."""

    name: str  # shown by `ps` and `top` for a forked process; at most 15 bytes
    module: str  # the module whose `main(arguments)` is called to get the exit code
    arguments: Sequence[str]
    environment: Mapping[str, str]  # added to the inherited environment variables
    stdout: Path
    stderr: Path


def spawn(spec: ProcessSpec) -> int:
    """Start a process in a fresh interpreter and return its PID."""
    for log in (spec.stdout, spec.stderr):
        log.write_bytes(b"")
    with spec.stdout.open("a") as stdout, spec.stderr.open("a") as stderr:  # appending lets users truncate a live log
        process = subprocess.Popen(  # in conda's Python, `os.posix_spawn` cannot start a session
            [sys.executable, "-m", spec.module, *spec.arguments],
            env={**os.environ, **spec.environment, **python_path_env()},
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=stderr,
            close_fds=False,
            start_new_session=True,
        )
    process.returncode = 0  # the caller waits for the process, so `subprocess` must not
    return process.pid


class ForkServer:
    """Starts processes by forking where possible, otherwise in fresh interpreters.

    Create it before loading the config, which imports user modules that forked workers must not inherit.

    Attributes:
        libraries: dotted names to import once, where that is safe, for the processes that are started from now on.
    """

    def __init__(self) -> None:
        self.pid: int | None = None  # None if no fork server is running
        self.libraries: Sequence[str] = ()
        self._last_libraries: Sequence[str] = ()
        self._imports_done = False
        if sys.platform != "linux" or os.environ.get(START_METHOD_ENV) == "spawn":
            return
        launcher_socket, server_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        sys.stdout.flush()
        sys.stderr.flush()
        _set_child_subreaper(True)  # before Linux 4.11, the subreaper flag only covers processes forked after it is set
        pid = fork()
        if not pid:
            _serve_fork_requests(server_socket)
        _set_child_subreaper(False)
        server_socket.close()
        launcher_socket.settimeout(_RESPONSE_TIMEOUT_S)
        self.pid, self._socket = pid, launcher_socket
        self._deadline = time.monotonic() + _IMPORT_TIMEOUT_S

    @property
    def ready(self) -> bool:
        """Whether `start` would not block, because the server has finished its imports or is not in use."""
        if self.pid is None or self._imports_done:
            return True
        if select.select([self._socket], [], [], 0)[0]:
            self._imports_done = self._answer() is not None
            return True
        return time.monotonic() > self._deadline

    def start(self, spec: ProcessSpec) -> int:
        """Start a child process and return its PID."""
        pid = None if self.pid is None else self._request_fork(spec)
        if pid is None:
            self.close()  # the fork server is disabled, dead or hung, so spawn instead
            try:
                pid = spawn(spec)
            except BlockingIOError:
                raise UserError(
                    f"{spec.name}: cannot start a process; the process limit must cover all workers, their threads and"
                    " DataLoader workers; raise the limit (docker run --pids-limit, ulimit -u) or use fewer workers"
                ) from None
        return pid

    def close(self) -> None:
        """Kill the fork server. The processes that it has started are not affected."""
        if self.pid is not None:
            self._socket.close()
            _set_child_subreaper(True)  # to wait for the second server too, which is in the first one's process group
            with contextlib.suppress(ProcessLookupError, ChildProcessError):
                os.kill(self.pid, signal.SIGKILL)
                os.waitpid(self.pid, 0)
                os.killpg(self.pid, signal.SIGKILL)
                while True:
                    os.waitpid(-self.pid, 0)
            _set_child_subreaper(False)
            self.pid = None

    def _request_fork(self, spec: ProcessSpec) -> int | None:
        """Ask the server to fork a process. Return its PID, or None if the server does not respond."""
        if not self._imports_done and self._answer() is None:
            return None
        self._imports_done = True
        launcher_state = {"cwd": str(Path.cwd()), "path": sys.path, "environment": {**os.environ, **spec.environment}}
        request = dataclasses.asdict(spec) | launcher_state | {"libraries": self.libraries[:_MAX_LIBRARIES]}
        self._socket.settimeout(_RESPONSE_TIMEOUT_S if self.libraries == self._last_libraries else _IMPORT_TIMEOUT_S)
        self._last_libraries = self.libraries
        _set_child_subreaper(True)
        try:
            self._socket.send(json.dumps(request, default=str).encode())
            pid = self._answer()
            if pid is None:
                self._socket.shutdown(socket.SHUT_RD)  # a fork that arrives late cannot send its PID, so it exits
                pid = self._answer()
        except OSError:
            return None
        finally:
            _set_child_subreaper(False)
        return None if pid is None else int(pid)

    def _answer(self) -> Any:
        """Receive a message from the server or a new process. Return None on timeout or if the server has exited."""
        try:
            message = self._socket.recv(_MAX_MESSAGE_BYTES)
        except OSError:
            return None
        return json.loads(message) if message else None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


def fork() -> int:
    with warnings.catch_warnings():  # forking with threads is safe here, since native libraries have fork handlers
        warnings.simplefilter("ignore", DeprecationWarning)
        return os.fork()


def _set_child_subreaper(enabled: bool) -> None:
    """Set whether orphaned descendants are reparented to this process."""
    prctl(_PR_SET_CHILD_SUBREAPER, int(enabled))


def _serve_fork_requests(sock: socket.socket) -> NoReturn:
    """Preload modules, then serve fork requests until the launcher closes the socket."""
    launcher_pid = os.getppid()
    try:
        prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        prctl(_PR_SET_NAME, b"gosgd-forks")
        os.setsid()
        for signum in LAUNCHER_SIGNALS:  # ignored signals, as under nohup, stay ignored
            if signal.getsignal(signum) is not signal.SIG_IGN:
                signal.signal(signum, signal.SIG_DFL)
        open_fds = [int(path.name) for path in Path("/proc/self/fd").iterdir()]
        for descriptor in open_fds:  # faster than trying every descriptor up to the limit, which may be huge
            if descriptor > 2 and descriptor != sock.fileno():
                with contextlib.suppress(OSError):  # the list includes iterdir()'s own, now closed, descriptor
                    os.close(descriptor)
        for descriptor in range(3):
            _redirect_fd(descriptor, os.devnull, os.O_RDWR)
        gc.disable()  # garbage collection would trigger copy-on-write of pages shared with the launcher
        for name in _PRELOADED_MODULES:
            importlib.import_module(name)
        from gosgd.trainers.run_files.run_directory import package_versions

        package_versions()  # cache the package versions, which every worker writes to its checkpoints
        gc.freeze()  # keep garbage collection in the workers from copying the shared pages
        gc.enable()
        sock.send(b"{}")
        while True:
            request = _fork_while_libraries_match(sock, launcher_pid, [], {})
            if not (pid := fork()):
                _serve_with_libraries(sock, launcher_pid, request)
            if exit_code := os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]):
                _unsafe_libraries.add(_safe_libraries(request)[max(0, exit_code - 1)])
    finally:
        os._exit(0)


def _safe_libraries(request: dict[str, Any]) -> list[str]:
    """Return the libraries before the first unsafe one, which may expect to be imported before the rest."""
    return list(takewhile(lambda name: name not in _unsafe_libraries, request["libraries"]))


def _serve_with_libraries(sock: socket.socket, launcher_pid: int, request: dict[str, Any]) -> NoReturn:
    """Import a request's libraries, and serve all that have the same. Exit with the number of an unsafe library."""
    exit_code = 1
    try:
        prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        _adopt_launcher_state(request)
        threads = torch.get_num_threads()
        torch.set_num_threads(1)  # a pool of OpenMP threads does not survive a fork
        libraries = _safe_libraries(request)
        exit_code = next((number for number, name in enumerate(libraries, 1) if not preload(name)), 0)
        if not exit_code:
            torch.set_num_threads(threads)
            gc.freeze()
            variables = dict(os.environ.items() - request["environment"].items())
            _fork_while_libraries_match(sock, launcher_pid, libraries, variables)
    finally:
        os._exit(exit_code)


def _fork_while_libraries_match(
    sock: socket.socket, launcher_pid: int, libraries: list[str], variables: dict[str, str]
) -> dict[str, Any]:
    """Serve requests until one needs other libraries. Return that one, and leave it in the socket.

    Args:
        variables: the environment variables that the libraries have set.
    """
    while message := sock.recv(_MAX_MESSAGE_BYTES, socket.MSG_PEEK):
        request: dict[str, Any] = json.loads(message)
        if _safe_libraries(request) != libraries:
            return request
        sock.recv(_MAX_MESSAGE_BYTES)
        request["environment"] |= variables
        _double_fork(sock, launcher_pid, request)
    raise EOFError("the launcher has closed the socket")


def _double_fork(sock: socket.socket, launcher_pid: int, request: dict[str, Any]) -> None:
    """Double-fork the requested process, so that it is reparented to the launcher."""
    child_pid = fork()
    if not child_pid:
        exit_code = 1
        try:
            process_args = (sock, launcher_pid, os.getpid(), request)
            multiprocessing.get_context("fork").Process(target=_run_forked_process, args=process_args).start()
            exit_code = 0
        finally:
            os._exit(exit_code)
    if os.waitpid(child_pid, 0)[1]:
        raise RuntimeError("no process could be started")


def _run_forked_process(sock: socket.socket, launcher_pid: int, parent_pid: int, request: dict[str, Any]) -> NoReturn:
    """Entry point of a forked process: send its PID to the launcher, then call the module's `main`."""
    while os.getppid() == parent_pid:
        time.sleep(0.001)
    os.setsid()
    try:
        sock.send(str(os.getpid()).encode())
    except OSError:
        # A live launcher has timed out and is starting a replacement, so exit. If it died, let `main` clean up.
        # It need not be the parent, because it adopts orphans only while it waits for a fork.
        if _is_alive(launcher_pid):
            os._exit(1)
    sock.close()
    _adopt_launcher_state(request)
    _reset_interpreter()
    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND
    _redirect_fd(1, request["stdout"], flags)
    _redirect_fd(2, request["stderr"], flags)
    sys.stdout = open(1, "w", buffering=1, encoding="utf-8", closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", buffering=1, encoding="utf-8", closefd=False, errors="backslashreplace")  # noqa: SIM115
    prctl(_PR_SET_NAME, request["name"].encode())
    if signal.getsignal(signal.SIGINT) is not signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    arguments: Sequence[str] = request["arguments"]
    sys.argv = [request["module"], *arguments]
    sys.exit(importlib.import_module(request["module"]).main(arguments))


def _adopt_launcher_state(request: dict[str, Any]) -> None:
    os.chdir(request["cwd"])
    sys.path[:] = request["path"]
    os.environ.clear()
    os.environ.update(request["environment"])


def _is_alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[0] != b"Z"
    except FileNotFoundError, ProcessLookupError:
        return False


def _reset_interpreter() -> None:
    """Reset the exit handlers, NumPy seed and thread count inherited by a fork, so it acts like a new interpreter."""
    multiprocessing.set_start_method(None, force=True)  # leave the start method for user code to choose
    finalizers: Any = weakref.finalize
    finalizers._registry.clear()
    if finalizers._registered_with_atexit:  # a bare assignment would not fail if Python renamed this attribute
        finalizers._registered_with_atexit = False
    atexit.register(logging.shutdown)
    np.random.seed()  # reseed, or all forked workers would draw the same random numbers
    threads = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0]
    if threads.isdecimal() and int(threads):  # torch reads the variable only when it is imported
        torch.set_num_threads(int(threads))


def _redirect_fd(target_fd: int, path: str, flags: int) -> None:
    descriptor = os.open(path, flags, 0o666)
    os.dup2(descriptor, target_fd)
    os.close(descriptor)
