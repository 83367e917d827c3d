"""Workers of a parameter-server job, each on its own emulated host.

`RemoteTeam` is a `Team` in which only worker 0 shares memory with the server. A `Link` between hosts can be cut.
"""

import contextlib
import socket
import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from support.remote_objects import Handle, in_new_process
from support.workers import CentralServer, Team, Worker, make_worker
from torch.distributed import TCPStore

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.parameter_server.server_process import listen
from gosgd.gossip.communication.store.rendezvous import Hosts
from gosgd.gossip.runtime.job import Job

KEY = b"of these tests"


def hosts_of(port: int, workers: int, rank: int) -> Hosts:
    """Return a rank's `Hosts` for a job with one host per worker, which meet through the TCPStore at `port`."""
    store = TCPStore("127.0.0.1", port, wait_for_workers=False)
    return Hosts(store, KEY, "remote", [[m] for m in range(workers)], [rank])


def make_remote(make: partial[Worker], directory: str, port: int, workers: int, rank: int) -> Worker:
    """Create a worker on its own emulated host."""
    method, options, arguments = make.args
    job = Job(rank, workers, 0, ShmDirectory.open(directory), supervised=True, hosts=hosts_of(port, workers, rank))
    return make_worker(method, options | {"job": job}, arguments, rank)


class RemoteTeam(Team):
    """A `Team` with one emulated host per worker. It takes the same arguments as `Team`."""

    def __init__(
        self, method: str, workers: int, options: dict[str, Any], absent: Sequence[int] = (), **arguments: Any
    ) -> None:
        self.store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        self.listener = listen(hosts_of(self.store.port, workers, 0))
        self.elsewhere = [ShmDirectory.create(workers, workers) for _ in range(workers - 1)]
        super().__init__(method, workers, options, absent, **arguments)

    def serve(self) -> None:
        remote = partial(CentralServer, listener=self.listener, key=KEY)
        self.server = in_new_process(remote, str(self.directory.path))
        self.server.answer()
        self.handles.append(self.server)

    def run(self, rank: int) -> Handle:
        place = [self.directory, *self.elsewhere][rank]
        make = partial(make_remote, self.make, str(place.path), self.store.port, self.size)
        handle = in_new_process(make, rank)
        self.handles.append(handle)
        return handle

    def end(self) -> None:
        super().end()
        self.listener.close()
        for directory in self.elsewhere:
            directory.remove()


class Link:
    """A TCP proxy that can cut its connections. New connections work again afterwards.

    Args:
        port: target port.

    Attributes:
        port: port of the proxy.
        left: bytes to forward until the next cut, or None to never cut.
        cuts: number of cuts so far.
        again: a function that returns the new value of `left` after each cut.
    """

    def __init__(self, port: int, again: Callable[[], int | None] = lambda: None) -> None:
        self._to, self._lock = port, threading.Lock()
        self._ends: list[socket.socket] = []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self.again, self.left, self.cuts = again, again(), 0
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                near, _ = self._listener.accept()
                try:
                    far = socket.create_connection(("127.0.0.1", self._to))
                except OSError:
                    near.close()
                    continue
                self._ends += [near, far]
                for one, other in ((near, far), (far, near)):
                    threading.Thread(target=self._carry, args=(one, other), daemon=True).start()

    def _carry(self, one: socket.socket, other: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while content := one.recv(1 << 14):
                with self._lock:
                    if self.left is not None and self.left <= len(content):
                        content, cut = content[: self.left], True
                        self.left = self.again()
                    else:
                        self.left, cut = None if self.left is None else self.left - len(content), False
                other.sendall(content)
                if cut:
                    self.cut()
        for end in (one, other):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
        one.close()

    def cut(self) -> None:
        """Close all connections."""
        self.cuts += 1
        ends, self._ends = self._ends, []
        for end in ends:
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Stop the proxy."""
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self.cut()
