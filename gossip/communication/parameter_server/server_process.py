"""Server process of the central variable. Its arguments are `JOB_DIRECTORY [SNAPSHOTS]`.

`gosgd train` starts and restarts it; in other programs worker 0 does.
"""

from __future__ import annotations

import atexit
import logging
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch

from gosgd.gossip.communication.membership.liveness_locks import is_held, try_lock
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.parameter_server import server_protocol as protocol
from gosgd.gossip.communication.parameter_server.server import Server
from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.gossip.communication.store.signed_records import job_key
from gosgd.utils.stop_signals import handle_stop_signals
from gosgd.utils.usable_processors import usable_processors

_log = logging.getLogger("gosgd")
RESTARTS = 3
_SETTLED_S = 60.0
_POLL_S = 0.05
_LOCK = "central.lock"
_LISTENER = "GOSGD_CENTRAL_LISTENER"
"""Environment variable with the descriptor of the socket for workers of other hosts."""

_processes: list[subprocess.Popen[bytes]] = []
"""Servers that this process has started; each ends with its job."""


@atexit.register
def _reap_servers() -> None:
    """Reap the servers that have ended; otherwise Python warns that they are still running."""
    for process in _processes:
        if process.poll() is not None:
            process.communicate()  # closes its pipe


def serve(
    job: str, supervised: bool, folder: Path | None = None, report: Callable[[int, dict[str, Any]], None] | None = None
) -> None:
    """Serve the central variable until the workers have left, or after a signal until none is connected.

    Args:
        supervised: whether a launcher restarts lost workers and ends this process; otherwise the end of standard input
            ends it.
        folder: of snapshots.
        report: called with metrics.
    """
    directory = ShmDirectory.open(job)
    # The launcher and torchrun give each process one thread, with which a move of a large vector takes seconds.
    torch.set_num_threads(max(torch.get_num_threads(), usable_processors() // (directory.founders + 1)))
    while not try_lock(directory.path / _LOCK):  # another server still runs
        time.sleep(_POLL_S)
    if (directory.path / protocol.FINISHED).exists():
        return
    remote: dict[str, Any] = {}
    if _LISTENER in os.environ:
        remote = {"listener": socket.socket(fileno=int(os.environ[_LISTENER])), "key": job_key()}
    server = Server(directory, supervised, report, folder=folder, **remote)
    handle_stop_signals(lambda number, frame: server.end())
    server.run(None if supervised else sys.stdin.fileno())


def listen(hosts: Hosts) -> socket.socket:
    """A socket for workers of other hosts, whose address is written to the store.

    It accepts connections on the interface of MASTER_ADDR, or on all if that cannot be determined.
    """
    name = os.environ.get("MASTER_ADDR", "127.0.0.1")
    try:
        family, _, _, _, where = socket.getaddrinfo(name, 0, type=socket.SOCK_STREAM)[0]
        here = str(where[0])
        if (here == "::1" or here.startswith("127.")) and here != name:  # a host's name is often its loopback interface
            raise OSError
        listener = socket.create_server((here, 0), family=family, backlog=128)
    except OSError:
        both = socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if both else socket.AF_INET
        listener = socket.create_server(("", 0), family=family, backlog=128, dualstack_ipv6=both)
    hosts.put(protocol.ADDRESS, [name, listener.getsockname()[1]])
    return listener


class ServerProcess:
    """The server process of a job without a launcher: worker 0 starts it now, and restarts it if it dies.

    Args:
        command: arguments of the interpreter, before the job directory and the folder.
        folder: of snapshots.
        restarts: maximum number in a row; a server that has run for a minute resets the count.
        hosts: of the job, if there are several.
    """

    def __init__(
        self, job: ShmDirectory, command: Sequence[str], folder: Path | None, restarts: int, hosts: Hosts | None = None
    ) -> None:
        self._job, self._restarts, self._hosts = job, restarts, hosts
        self._command = [sys.executable, *command, str(job.path), *([] if folder is None else [str(folder)])]
        path = {"PYTHONPATH": os.pathsep.join(filter(None, sys.path)), "PYTHONSAFEPATH": "1"}
        self._environment = os.environ | path
        self._process: subprocess.Popen[bytes] | None = None
        self._listener: socket.socket | None = None
        self._failures, self._began = 0, 0.0
        self.alive()

    def alive(self) -> bool:
        """Whether a server runs; starts one if none does and restarts are left."""
        if self._process is None:
            if is_held(self._job.path / _LOCK):  # started by an earlier process of this worker, for other hosts
                return True
            if self._hosts is not None:
                self._listener = listen(self._hosts)
                self._environment[_LISTENER] = str(self._listener.fileno())
            (self._job.path / protocol.FINISHED).unlink(missing_ok=True)  # all workers were lost, and w~ is still there
        elif (code := self._process.poll()) is None:
            return True
        else:
            self._failures = 1 if time.monotonic() - self._began >= _SETTLED_S else self._failures + 1
            if self._failures > self._restarts:
                return False
            text = "the parameter server has failed (exit code %d); restart %d of %d"
            _log.warning(text, code, self._failures, self._restarts)
        self._began = time.monotonic()
        self._process = subprocess.Popen(
            self._command,
            stdin=subprocess.PIPE,
            start_new_session=True,  # Ctrl-C is for the workers; the server ends after them
            env=self._environment,
            pass_fds=[] if self._listener is None else [self._listener.fileno()],
        )
        _processes.append(self._process)
        return True


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(levelname)s server: %(message)s", level=logging.INFO)
    serve(sys.argv[1], supervised=False, folder=Path(sys.argv[2]) if len(sys.argv) > 2 else None)
