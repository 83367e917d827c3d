"""Process startup and shutdown helpers: standard streams, `sys.path` and signal handling.

Other gosgd modules are imported lazily, so that their slow import happens after Ctrl-C handling is set up.
"""

import atexit
import contextlib
import ctypes
import gc
import importlib
import io
import logging
import multiprocessing
import os
import signal
import sys
import threading
import time
from collections.abc import Container, Iterator
from pathlib import Path
from types import FrameType
from typing import Any, NoReturn

import gosgd

SUPERVISOR_ENV = "GOSGD_SUPERVISOR"
"""Environment variable with the launcher's process id; workers end when that process ends."""

GRACE_PERIOD_ENV = "GOSGD_GRACE_S"
"""Environment variable with the grace period, in seconds, for a worker to checkpoint after its launcher dies."""

LAUNCHER_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGUSR2, signal.SIGHUP, signal.SIGQUIT)

PR_SET_PDEATHSIG = 1  # prctl option: set the signal that a process receives when its parent dies
_SAVED_ENV_PREFIX = "GOSGD_OWN_"
_SITE_PACKAGE_DIRS = ("site-packages", "dist-packages")
_DEFAULT_GRACE_S = 5.0
_IMPORT_TIMEOUT_S = 60.0
_imports_done = threading.Event()


def is_worker() -> bool:
    """Whether torchrun or `gosgd train` started this process as a worker."""
    return all(name in os.environ for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE"))


def is_child_of_torchrun() -> bool:
    """Whether torchrun is this process's parent. False for gosgd's subprocesses, which only inherit its variables."""
    return "TORCHELASTIC_RUN_ID" in os.environ and "LOCAL_WORLD_SIZE" in os.environ and SUPERVISOR_ENV not in os.environ


def may_use_virtual_local_rank() -> bool:
    """Whether this process appears to run under `torchrun --virtual-local-rank`, where each rank sees only its GPU."""
    visible_gpus = os.environ.get("CUDA_VISIBLE_DEVICES", "")
    return is_child_of_torchrun() and os.environ["LOCAL_RANK"] == "0" and visible_gpus != "" and "," not in visible_gpus


def import_torch() -> None:
    """Import torch and call `gc.freeze()`, so that later garbage collections skip its many long-lived objects."""
    if "torch" in sys.modules:
        return
    gc.disable()
    try:
        importlib.import_module("torch")
    finally:
        gc.freeze()
        gc.enable()


def skip_final_collection() -> None:
    """Skip the slow garbage collection of torch's objects at exit, unless nanobind would report them as leaks."""
    if any(metaclass.__module__ == "nanobind" for metaclass in type.__subclasses__(type)):  # triton uses it
        gc.unfreeze()
    else:
        gc.freeze()


def restore_standard_streams() -> None:
    """Point closed stdin, stdout and stderr at /dev/null, and stop ignoring SIGCHLD if the parent ignored it."""
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:  # fill any closed standard descriptor (0-2)
        os.set_inheritable(descriptor, True)
    os.close(descriptor)
    for name, fd in (("stdout", 1), ("stderr", 2)):
        if getattr(sys, name) is None:
            setattr(sys, name, open(fd, "w", closefd=False))  # noqa: SIM115
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.errors == "strict":
        sys.stdout.reconfigure(errors="backslashreplace")  # do not crash when printing a non-UTF-8 file name
    if signal.getsignal(signal.SIGCHLD) is signal.SIG_IGN:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # ignoring SIGCHLD would discard children's exit codes


def fork_by_default() -> None:
    """Make `multiprocessing` fork, unless the user's code calls `set_start_method`.

    With Python's own default, a fork server, every DataLoader worker would run a script's top level again, and would
    lack the handlers that diagnose its crashes. Every killed process would also warn about the locks that it has left.
    """
    # `set_start_method` may be called only once, so it is left to the user.
    default: Any = multiprocessing.context._default_context
    default._default_context = multiprocessing.get_context("fork")


def log_to_stderr() -> None:
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s", level=logging.INFO, stream=sys.stderr)


def prctl(option: int, argument: Any) -> None:
    ctypes.CDLL(None).prctl(option, argument, 0, 0, 0)


def add_working_directory_to_path() -> None:
    """Let `package.module:name` in a configuration refer to modules in the working directory.

    The directory goes after the standard library, so a local `queue.py` cannot shadow it, and before gosgd and other
    installed packages, so they cannot shadow the user's `configs` or `datasets`.
    """
    cwd, gosgd_root = Path.cwd(), Path(gosgd.__path__[0]).parent
    other_paths = [entry for entry in sys.path if entry and Path(entry) != cwd]
    site_dirs = [entry for entry in other_paths if Path(entry) == gosgd_root or Path(entry).name in _SITE_PACKAGE_DIRS]
    stdlib_end = next((index + 1 for index, entry in enumerate(other_paths) if Path(entry).name == "lib-dynload"), 0)
    # PYTHONPATH can put site-packages ahead of the standard library; move such entries after it.
    early_site_dirs = [entry for entry in other_paths[:stdlib_end] if entry in site_dirs]
    after_stdlib = [*early_site_dirs, *other_paths[stdlib_end:]]
    insert_at = next((index for index, entry in enumerate(after_stdlib) if entry in site_dirs), len(after_stdlib))
    sys.path[:] = [
        *(entry for entry in other_paths[:stdlib_end] if entry not in early_site_dirs),
        *after_stdlib[:insert_at],
        str(cwd),
        *after_stdlib[insert_at:],
    ]


def python_path_env() -> dict[str, str]:
    """Return environment variables that give a child interpreter this `sys.path`; see `restore_python_path`."""
    path_env = {"PYTHONSAFEPATH": "1", "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    return path_env | {f"{_SAVED_ENV_PREFIX}{name}": os.environ.get(name, "") for name in path_env}


def restore_python_path() -> None:
    """Reset PYTHONPATH and PYTHONSAFEPATH, which the parent process overrode, so subprocesses see the user's values."""
    for name in ("PYTHONSAFEPATH", "PYTHONPATH"):
        if (user_value := os.environ.pop(f"{_SAVED_ENV_PREFIX}{name}", None)) is not None:
            os.environ[name] = user_value  # Python ignores an empty value


def exit_when_launcher_dies() -> None:
    """Ask the kernel to send this worker SIGTERM when its launcher dies.

    A worker that is still running after the grace period is killed together with its DataLoader workers.
    """
    if SUPERVISOR_ENV not in os.environ:
        return
    with contextlib.suppress(OSError, AttributeError):  # prctl exists only on Linux
        prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
    if is_orphaned():  # the launcher died before prctl took effect, so no signal will arrive
        sys.exit(128 + signal.SIGTERM)
    threading.Thread(target=_kill_when_orphaned, name="gosgd-orphan", daemon=True).start()


def end_process(code: int) -> NoReturn:
    """Join threads, run atexit handlers and exit without finalizing the interpreter.

    Gloo threads that are still running can abort the process during interpreter finalization.
    """
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # torch's handler raises if a DataLoader worker is killed
    for child in multiprocessing.active_children():
        if child.daemon:  # a hung DataLoader worker would block the exit
            child.kill()
    threading._shutdown()  # type: ignore[attr-defined]  # joins all threads, after telling thread pools to stop
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError):  # the stream may be a closed pipe
            stream.flush()
    os._exit(code)


def is_orphaned() -> bool:
    return SUPERVISOR_ENV in os.environ and os.getppid() != int(os.environ[SUPERVISOR_ENV])


def reap_orphans(own: Container[int | None]) -> None:
    """Reap orphaned zombie processes.

    As PID 1 in a container, the launcher inherits the DataLoader workers of killed workers. Hundreds of zombies would
    exhaust the container's process limit.

    Args:
        own: PIDs not to reap, because the caller still needs their exit codes.
    """
    with contextlib.suppress(ChildProcessError):  # raised if this process has no children
        while (zombie := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) and zombie.si_pid not in own:
            os.waitpid(zombie.si_pid, 0)


@contextlib.contextmanager
def signals_blocked() -> Iterator[None]:
    """Defer stop signals during imports, because cleanup code cannot run with half-imported modules."""
    from gosgd.utils.stop_signals import STOP_SIGNALS

    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    try:
        yield
    finally:
        _imports_done.set()
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)


def exit_on_signals() -> None:
    """Turn stop signals into `SystemExit` outside the training loop, so that cleanup code runs."""
    from gosgd.utils.stop_signals import handle_stop_signals

    handle_stop_signals(_exit_on_signal)


def _exit_on_signal(signum: int, frame: FrameType | None) -> NoReturn:
    sys.exit(128 + signum if signum == signal.SIGINT else 0)  # 0: stopping outside the training loop loses no work


def clean_up_after_launcher(run_directory: Path) -> None:
    """If the launcher has died, delete this process's PID file. The last process also deletes the shared memory."""
    if not is_orphaned():
        return
    from gosgd.utils.stop_signals import STOP_SIGNALS

    for signum in STOP_SIGNALS:
        signal.signal(signum, signal.SIG_IGN)
    from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
    from gosgd.gossip.runtime.job import SHM_DIR_ENV
    from gosgd.trainers.run_files.run_directory import RunDirectory

    directory, rank = RunDirectory(run_directory), os.environ.get("RANK")
    # Delete the PID file before unlocking shared memory. After that, a new job may write a PID file at the same path.
    with contextlib.suppress(OSError):  # the run directory may be gone too
        directory.pid_file(None if rank is None else int(rank)).unlink()
    shm_dir = ShmDirectory(Path(os.environ[SHM_DIR_ENV]), 0, 0)
    shm_dir.release()
    directory.remove_job_file(shm_dir)


def _kill_when_orphaned() -> None:
    while not is_orphaned():
        time.sleep(1.0)
    _imports_done.wait(_IMPORT_TIMEOUT_S)
    time.sleep(float(os.environ.get(GRACE_PERIOD_ENV, _DEFAULT_GRACE_S)))
    os.killpg(0, signal.SIGKILL)
