"""A minimal RPC process pool for measurements, which calls the same method in every process."""

import multiprocessing
import os
import signal
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from multiprocessing import forkserver, resource_tracker
from multiprocessing.connection import Connection, wait
from types import FrameType
from typing import Any, Self, cast

from gosgd.launch.errors import RunFailedError
from gosgd.launch.process_setup import PR_SET_PDEATHSIG, prctl
from gosgd.utils.errors import UserError

_EXIT_TIMEOUT_S = 2.0
_WORKER_ENV = {"OMP_NUM_THREADS": "1", "PYTHONSAFEPATH": "1"}  # SAFEPATH keeps the working directory off sys.path


class WorkerPool:
    """A pool of processes that each host one object. Use it as a context manager to shut the processes down.

    Args:
        workers: number of processes.
        make: importable function that each process calls with its rank and `arguments` to create its object.
    """

    def __init__(self, workers: int, make: Callable[..., Any], *arguments: Any) -> None:
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(["gosgd.gossip.entry_points"])
        # Block SIGINT while the fork server starts. Workers inherit the mask, so Ctrl-C cannot interrupt their imports.
        resource_tracker.ensure_running()  # starting the tracker unblocks SIGINT, so do it before blocking
        old_mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        try:
            with _temporary_env(_WORKER_ENV):
                forkserver.ensure_running()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, old_mask)
        self._connections: list[Connection] = []
        self.processes: list[Any] = []
        try:
            for rank in range(workers):
                parent_conn, child_conn = context.Pipe()
                process = context.Process(target=_serve, args=(child_conn, make, rank, *arguments), daemon=True)
                process.start()
                child_conn.close()
                self.processes.append(process)
                self._connections.append(parent_conn)
        except BaseException:
            self.close(0.0)
            raise

    def call(self, name: str, *arguments: Any, timeout_s: float = 600.0) -> list[Any]:
        """Call a method in all processes and return the results in the order of ranks.

        Raises:
            RunFailedError: a process failed, died, or did not answer in time.
            UserError: re-raised from a worker process.
        """
        for rank, connection in enumerate(self._connections):
            try:
                connection.send((name, arguments))
            except OSError:
                raise RunFailedError(f"worker process {rank} died") from None
        busy_ranks: dict[Any, int] = {connection: rank for rank, connection in enumerate(self._connections)}
        results: dict[int, Any] = {}
        deadline = time.monotonic() + timeout_s
        while busy_ranks:
            ready_conns = wait(list(busy_ranks), timeout=max(0.0, deadline - time.monotonic()))
            if not ready_conns:
                raise RunFailedError(
                    f"the worker processes with ranks {[*busy_ranks.values()]} did not answer within {timeout_s:.0f} s"
                )
            for ready_conn in ready_conns:
                rank = busy_ranks.pop(ready_conn)
                try:
                    succeeded, results[rank] = cast(Connection, ready_conn).recv()
                except EOFError, OSError:
                    raise RunFailedError(f"worker process {rank} died") from None
                if not succeeded and isinstance(results[rank], UserError):
                    raise results[rank]
                if not succeeded:
                    raise RunFailedError(f"worker process {rank} failed: {results[rank]}")
        return [results[rank] for rank in sorted(results)]

    def close(self, grace_s: float = _EXIT_TIMEOUT_S) -> None:
        """Shut down all processes, killing any that have not exited after `grace_s` seconds."""
        for connection in self._connections:
            connection.close()
        deadline = time.monotonic() + grace_s
        for process in self.processes:
            process.join(max(0.0, deadline - time.monotonic()))
        for process in self.processes:
            process.kill()
            process.join()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.close(_EXIT_TIMEOUT_S if kind is None else 0.0)  # kill immediately after an error or Ctrl-C


@contextmanager
def _temporary_env(variables: Mapping[str, str]) -> Iterator[None]:
    """Temporarily set environment variables, so that child processes inherit them."""
    old_values = {name: os.environ.get(name) for name in variables}
    os.environ |= variables
    try:
        yield
    finally:
        for name, value in old_values.items():
            del os.environ[name]
            if value is not None:
                os.environ[name] = value


@contextmanager
def exit_on_sigterm() -> Iterator[None]:
    """Make SIGTERM raise `SystemExit`, so that cleanup code runs as it does after Ctrl-C."""

    def raise_exit(signum: int, frame: FrameType | None) -> None:
        raise SystemExit(128 + signum)

    old_handler = signal.signal(signal.SIGTERM, raise_exit)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, old_handler)


def _serve(connection: Connection, factory: Callable[..., Any], rank: int, *arguments: Any) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C by closing the pipe
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    try:
        instance = factory(rank, *arguments)
        while True:
            method_name, call_args = connection.recv()
            connection.send((True, getattr(instance, method_name)(*call_args)))
    except EOFError, BrokenPipeError:
        pass
    except UserError as error:
        connection.send((False, UserError(str(error))))
    except Exception as error:
        frame = traceback.extract_tb(error.__traceback__)[-1]
        connection.send((False, f"{type(error).__name__}: {error} ({frame.filename}:{frame.lineno})"))
    finally:
        os._exit(0)  # skip interpreter shutdown, during which Gloo's threads can abort the process
