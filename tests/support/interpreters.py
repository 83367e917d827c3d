"""Programs for `Command` that imitate `python` and torchrun in forks of the tests' fork server.

This saves the seconds that torchrun and each of its workers would spend importing torch. `/proc/PID/environ` shows RANK
and GOSGD_SHM_DIR, as it would for a new interpreter.
"""

import contextlib
import ctypes
import importlib
import logging
import os
import runpy
import signal
import site
import socket
import subprocess
import sys
import tempfile
import traceback
import warnings
from collections.abc import Callable, Mapping, Sequence
from multiprocessing import resource_tracker
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn

_SHOWN = ("RANK", "GOSGD_SHM_DIR")
_CLONE_NEWNS, _CLONE_NEWNET, _MS_REC, _MS_SLAVE, _MNT_DETACH = 0x20000, 0x40000000, 1 << 14, 1 << 19, 2
_SCRIPT_GLOBALS: list[dict[str, Any]] = []
"""Keeps a script's variables until the process ends, as an interpreter does.

A DDP model that is freed right after destroy_process_group() joins gloo's threads while it holds the GIL. That is a
deadlock if one of them still needs the GIL to release the tensors of the last collective.
"""


def python(arguments: Sequence[str]) -> int:
    """Run `python ARGUMENTS` in this process; the first argument is `-c`, `-m` or a script."""
    _show_environment()
    first, *rest = sys.argv = [*arguments]
    if first == "-c":
        program = sys.argv.pop(1)
        exec(compile(program, "<string>", "exec"), {"__name__": "__main__"})
    elif first == "-m":
        sys.argv = rest
        # Unlike a new interpreter, a fork may already have the module, if an earlier test has imported it.
        warnings.filterwarnings("ignore", ".* found in sys.modules after import", RuntimeWarning)
        runpy.run_module(rest[0], run_name="__main__", alter_sys=True)
    else:
        _SCRIPT_GLOBALS.append(runpy.run_path(first, run_name="__main__"))
    return 0


def torchrun(arguments: Sequence[str]) -> int:
    """Run torchrun in this process, and each worker in a fork of it."""
    from torch.distributed import run
    from torch.distributed.elastic.multiprocessing.subprocess_handler import subprocess_handler

    subprocess_handler.Popen = Fork
    fork_shards()
    _show_environment()
    run.main(arguments)
    return 0


def torchrun_with_new_interpreters(arguments: Sequence[str]) -> int:
    """Run torchrun in this process, and each worker in a new interpreter."""
    from torch.distributed import run

    run.main(arguments)
    return 0


def started_by_lightning(arguments: Sequence[str]) -> int:
    """Run `python ARGUMENTS`, and make Lightning fork its additional processes from this one."""
    launcher: Any = importlib.import_module("lightning.pytorch.strategies.launchers.subprocess_script")
    launcher.subprocess = SimpleNamespace(Popen=Fork)
    return python(arguments)


def torchrun_inside(network: str, arguments: Sequence[str]) -> int:
    """Run torchrun in a network namespace."""
    return inside(network, torchrun, arguments)


def inside(network: str, program: Callable[[Sequence[str]], int], arguments: Sequence[str]) -> int:
    """Run a program in a network namespace, like `ip netns exec`."""
    libc = ctypes.CDLL(None, use_errno=True)
    with Path("/run/netns", network).open() as namespace:
        assert not libc.setns(namespace.fileno(), _CLONE_NEWNET), os.strerror(ctypes.get_errno())
    unshare_mounts()
    calls = [libc.umount2(b"/sys", _MNT_DETACH), libc.mount(network.encode(), b"/sys", b"sysfs", 0, None)]
    assert not any(calls), os.strerror(ctypes.get_errno())
    return program(arguments)


def unshare_mounts() -> None:
    """Hide later mounts of this process from all others, like `unshare --mount`."""
    libc = ctypes.CDLL(None, use_errno=True)
    calls = [libc.unshare(_CLONE_NEWNS), libc.mount(b"", b"/", b"none", _MS_SLAVE | _MS_REC, None)]
    assert not any(calls), os.strerror(ctypes.get_errno())


def fork_shards() -> None:
    """Make this process and its forks start the additional processes of a sharded worker by forking."""
    from gosgd.launch.workers import group_processes

    group_processes.subprocess = FORKING_SUBPROCESS


class Fork(subprocess.Popen[bytes]):
    """A `Popen` that runs `python [-u] [-m] PROGRAM ARGUMENTS` in a fork of this process, not a new interpreter."""

    def __init__(self, *arguments: Any, start_new_session: bool = False, **options: Any) -> None:
        self._own_session = start_new_session
        super().__init__(*arguments, start_new_session=start_new_session, **options)

    def _execute_child(self, args: Sequence[str], *options: Any) -> None:
        environment = next(option for option in options if isinstance(option, dict))
        sys.stdout.flush()
        sys.stderr.flush()
        self.pid = _fork_with_usable_resolver()
        self._child_created = True
        if not self.pid:
            # A new interpreter would not have pytest's log file, whose descriptor gosgd's fork server has closed.
            logging.root.handlers = [one for one in logging.root.handlers if not isinstance(one, logging.FileHandler)]
            run_in_fork(args[2:] if args[1] == "-u" else args[1:], environment, self._own_session)


FORKING_SUBPROCESS = SimpleNamespace(Popen=Fork, TimeoutExpired=subprocess.TimeoutExpired)
"""A replacement for the `subprocess` module whose `Popen` forks."""


def _fork_with_usable_resolver() -> int:
    """Fork like `os.fork`, but retry if the child cannot resolve host names.

    If another thread is inside glibc's resolver during the fork, the child inherits a lock that is never released. The
    thread of torchrun's store calls the resolver whenever a worker connects.
    """
    if len(list(Path("/proc/self/task").iterdir())) == 1:
        return os.fork()
    for patience_s in (0.5, 0.5, 0.5, 1, 2, 4, 8, 16):
        reader, writer = os.pipe()
        pid = os.fork()
        if not pid:
            handler = signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.setitimer(signal.ITIMER_REAL, patience_s)
            with contextlib.suppress(OSError):
                socket.getaddrinfo("localhost", 0)
            with contextlib.suppress(OSError):
                socket.getnameinfo(("127.0.0.1", 0), 0)
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, handler)
            os.write(writer, b"+")
            return 0
        os.close(writer)
        is_usable = os.read(reader, 1)
        os.close(reader)
        if is_usable:
            return pid
        os.waitpid(pid, 0)
    raise TimeoutError("no fork could look up localhost")


def run_in_fork(words: Sequence[str], environment: Mapping[str, str], own_session: bool) -> NoReturn:
    """Run `python WORDS` in this newly forked process, and then exit."""
    code: Any = 1
    try:
        if own_session:
            os.setsid()
        _drop_descriptors()
        # A job's store keys include the number of earlier stores, so reset that count as in a new process.
        if job := sys.modules.get("gosgd.gossip.runtime.job"):
            _SCRIPT_GLOBALS.append({"stores": job._stores})
            job._stores = []
        resource_tracker._resource_tracker._fd = None  # its inherited descriptor now points to /dev/null
        for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2):
            if signal.getsignal(number) is not signal.SIG_IGN:  # exec also keeps ignored signals and resets handlers
                signal.signal(number, signal.SIG_DFL)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        os.environ.clear()
        os.environ.update(environment)
        sys.stdout.reconfigure(line_buffering=True)  # lines of two workers must not mix
        code = python(words)
    except SystemExit as end:
        code = end.code or 0
    except BaseException:
        traceback.print_exc()
    finally:
        with contextlib.suppress(OSError):  # the terminal may have been closed
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(code if isinstance(code, int) else 1)


def _drop_descriptors() -> None:
    """Point all descriptors except 0, 1 and 2 to /dev/null. They stay open, as inherited objects may close them."""
    nothing = os.open(os.devnull, os.O_RDWR)
    for number in {int(path.name) for path in Path("/proc/self/fd").iterdir()} - {0, 1, 2, nothing}:
        os.dup2(nothing, number, inheritable=False)


def _show_environment() -> None:
    """Apply PYTHONPATH and TMPDIR, and make `/proc/PID/environ` show the current values of the `_SHOWN` variables."""
    if other := [path for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path not in sys.path]:
        sys.path[:0] = other
        sys.modules.pop("sitecustomize", None)
        site.execsitecustomize()
    tempfile.tempdir = None
    start, end = map(int, Path("/proc/self/stat").read_text().rpartition(")")[2].split()[47:49])
    shown = "".join(f"{name}={os.environ[name]}\0" for name in _SHOWN if name in os.environ).encode()
    ctypes.memmove(start, shown.ljust(end - start, b"\0"), end - start)
