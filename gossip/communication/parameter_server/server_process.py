"""Entry point of the parameter server process. Its arguments are `SHM_DIRECTORY [SNAPSHOT_DIRECTORY]`.

`gosgd train` starts and restarts the server. Without that launcher, worker 0 does.
"""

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

from gosgd.gossip.communication import network
from gosgd.gossip.communication.membership.liveness_locks import is_held, try_lock
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.parameter_server import server_protocol as protocol
from gosgd.gossip.communication.parameter_server.server import Server
from gosgd.gossip.communication.store.relayed_store import supervised_hosts
from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.gossip.communication.store.signed_records import job_key
from gosgd.utils.stop_signals import handle_stop_signals
from gosgd.utils.usable_processors import usable_processors

_log = logging.getLogger("gosgd")
MAX_RESTARTS = 3
_STABLE_UPTIME_S = 60.0
_POLL_S = 0.05
_LOCK_FILE = "central.lock"
_LISTENER_FD_ENV = "GOSGD_CENTRAL_LISTENER"
"""Environment variable that passes the file descriptor of the listening socket for remote workers."""

_server_processes: list[subprocess.Popen[bytes]] = []
"""Server processes started by this process. Each exits when its job ends."""


@atexit.register
def _reap_servers() -> None:
    """Reap exited servers, because Python would otherwise warn that they are still running."""
    for process in _server_processes:
        if process.poll() is not None:
            process.communicate()  # closes the stdin pipe


def serve(
    job: str, supervised: bool, folder: Path | None = None, report: Callable[[int, dict[str, Any]], None] | None = None
) -> None:
    """Run the parameter server until all workers have left or, after a stop signal, have disconnected.

    Args:
        supervised: whether a launcher restarts failed workers and stops the server. If False, EOF on stdin stops it.
        folder: directory for on-disk snapshots.
        report: callback for the server's metrics.
    """
    directory = ShmDirectory.open(job)
    # Launchers limit each process to one thread. Use more, or updating a large model would take seconds.
    torch.set_num_threads(max(torch.get_num_threads(), usable_processors() // (directory.founders + 1)))
    while not try_lock(directory.path / _LOCK_FILE):  # the previous server is still running
        time.sleep(_POLL_S)
    if (directory.path / protocol.FINISHED_FILE).exists():
        return
    network_options: dict[str, Any] = {}
    if _LISTENER_FD_ENV in os.environ:
        network_options = {"listener": socket.socket(fileno=int(os.environ[_LISTENER_FD_ENV])), "key": job_key()}
    elif supervised and (hosts := supervised_hosts(directory, None, 0)) is not None:
        network_options = {"listener": listen(hosts), "key": hosts.key, "local_ranks": hosts.local_ranks}
    server = Server(directory, supervised, report, folder=folder, **network_options)
    handle_stop_signals(lambda signum, frame: server.end())
    server.run(None if supervised else sys.stdin.fileno())


def listen(hosts: Hosts) -> socket.socket:
    """Open a listening socket for remote workers, and publish its address in the store."""
    listener = network.listen(hosts.address)
    hosts.put(protocol.ADDRESS_KEY, [hosts.address, listener.getsockname()[1]])
    return listener


class ServerProcess:
    """Lets worker 0 start the parameter server and restart it after a failure, in jobs without a launcher.

    Args:
        command: Python interpreter arguments. The shared-memory directory and `folder` are appended.
        folder: directory for on-disk snapshots.
        restarts: maximum number of consecutive restarts. The count resets once a server has run for a minute.
        hosts: the job's hosts, or None for a single-host job.
    """

    def __init__(
        self, job: ShmDirectory, command: Sequence[str], folder: Path | None, restarts: int, hosts: Hosts | None = None
    ) -> None:
        self._shm_directory, self._restarts, self._hosts = job, restarts, hosts
        self._command = [sys.executable, *command, str(job.path), *([] if folder is None else [str(folder)])]
        python_env = {"PYTHONPATH": os.pathsep.join(filter(None, sys.path)), "PYTHONSAFEPATH": "1"}
        self._environment = os.environ | python_env
        self._process: subprocess.Popen[bytes] | None = None
        self._listener: socket.socket | None = None
        self._failure_count, self._start_time = 0, 0.0
        self.alive()

    def alive(self) -> bool:
        """Start the server if it is not running. Returns False once the restart limit is exceeded."""
        if self._process is None:
            if is_held(
                self._shm_directory.path / _LOCK_FILE
            ):  # the server survived this worker's restart, so do not start a second server
                return True
            if self._hosts is not None:
                self._listener = listen(self._hosts)
                self._environment[_LISTENER_FD_ENV] = str(self._listener.fileno())
            (self._shm_directory.path / protocol.FINISHED_FILE).unlink(
                missing_ok=True
            )  # a leftover marker would make the new server exit immediately
        elif (exit_code := self._process.poll()) is None:
            return True
        else:
            self._failure_count = (
                1 if time.monotonic() - self._start_time >= _STABLE_UPTIME_S else self._failure_count + 1
            )
            if self._failure_count > self._restarts:
                return False
            text = "the parameter server has failed (exit code %d); restart %d of %d"
            _log.warning(text, exit_code, self._failure_count, self._restarts)
        self._start_time = time.monotonic()
        self._process = subprocess.Popen(
            self._command,
            stdin=subprocess.PIPE,
            start_new_session=True,  # shield the server from Ctrl-C, because it must outlive the workers
            env=self._environment,
            pass_fds=[] if self._listener is None else [self._listener.fileno()],
        )
        _server_processes.append(self._process)
        return True


if __name__ == "__main__":
    logging.basicConfig(format="%(asctime)s %(levelname)s server: %(message)s", level=logging.INFO)
    serve(sys.argv[1], supervised=False, folder=Path(sys.argv[2]) if len(sys.argv) > 2 else None)
