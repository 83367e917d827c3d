"""A process group that can be aborted at any time. It uses gloo, plus NCCL if every worker has a separate GPU."""

import atexit
import contextlib
import ctypes
import json
import math
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from datetime import timedelta
from pathlib import Path
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import HashStore, PrefixStore

from gosgd.gossip.communication.network import bind_nccl, gloo_address
from gosgd.gossip.methods.balanced_sync.communicator import Communicator, launch_failures_as_dist_errors
from gosgd.gossip.methods.balanced_sync.direct_links import DirectLinks

_LIVENESS_CHECK_S = 0.02
"""Interval between peer liveness checks while waiting for a collective."""
_NCCL_POLL_INTERVAL_S = 0.0001
_WATCHDOG_GRACE_S = 0.25
"""The NCCL watchdog ignores operations younger than this, so that it does not compete for the GIL in short steps."""
_CONNECT_TIMEOUT_S = 20.0
"""Timeout for connecting gloo. A process that aborts its group while connecting cannot exit until it expires."""

Address = tuple[str, int]


_retired_backends: list[tuple[Any, list[Any]]] = []
"""Closed gloo backends, kept alive until their operations finish. If a connection drops mid-message, the operation
hangs until its timeout, and the backend's destructor would block on it."""


def _release_idle_backends() -> None:
    for _, works in _retired_backends:
        works[:] = [work for work in works if not work.is_completed()]
    _retired_backends[:] = [entry for entry in _retired_backends if entry[1]]


@atexit.register
def _leak_retired_backends() -> None:
    _release_idle_backends()
    for entry in _retired_backends:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(entry))


class GroupBrokenError(Exception):
    """A collective failed on this worker. It may still have succeeded on other workers."""


class ConnectError(GroupBrokenError):
    """gloo or NCCL raised an error while this worker was connecting."""


class Peers(Protocol):
    """Failure detection and rendezvous with the other workers of a process group."""

    def check(self) -> None:
        """Raise `GroupBrokenError` if a peer has dropped out. Any thread may call this, but only one at a time."""

    def swap_records(self, own: Mapping[str, bytes]) -> Mapping[str, bytes]:
        """Publish this worker's rendezvous store entries, and return the entries received from its peers so far."""


class QuorumGroup:
    """A process group of the currently live workers. It is independent of torch.distributed's default group.

    Every wait also polls the peers' liveness, and raises `GroupBrokenError` if a peer is lost. The caller must then
    `close` the group, and must not reuse the tensors of unfinished operations.

    Args:
        timeout_s: timeout of each collective.
        while_waiting: callback that runs periodically during every wait.

    Attributes:
        gloo: the backend for CPU tensors, and for GPU tensors if `nccl` is None. It is None for a single worker.
        waiting_since: `time.monotonic` timestamp at which the last wait began.
    """

    def __init__(
        self, rank: int, size: int, peers: Peers, timeout_s: float, while_waiting: Callable[[], None] = lambda: None
    ) -> None:
        self.rank = rank
        self.size = size
        self._peers = peers
        self._check_lock = threading.RLock()
        self._timeout_s = timeout_s
        self._while_waiting = while_waiting
        self._store: Any = HashStore()
        self._peer_keys: set[str] = set()
        self._listeners: list[Address] = []
        self._failure_reason = ""
        self._pending_gloo_work: list[Any] = []
        self._pending_nccl_work: dict[Any, float] = {}
        self._host = ""
        self._links: DirectLinks | None = None
        self.gloo: Any = None
        self.nccl: Communicator | None = None
        self.waiting_since = time.monotonic()

    # ---- connection

    def connect(self, host: str, device: torch.device, pg_options: Any = None) -> None:
        """Connect to the other workers.

        Args:
            host: the address at which peers can reach this worker.
            pg_options: as for `init_process_group`; see `communicator.nccl_options`.
        """
        if self.size == 1:
            return
        self._host = gloo_address(host)
        bind_nccl(host)
        gloo: Any = dist.ProcessGroupGloo
        options = gloo._Options()
        options._timeout = timedelta(seconds=_CONNECT_TIMEOUT_S)
        options._threads = 2
        existing_listeners = _listening_addresses()
        options._devices = [gloo.create_device(hostname=self._host)]
        self._listeners = sorted(_listening_addresses() - existing_listeners)
        self._store.set(f"listeners/{self.rank}", json.dumps(self._listeners))
        self.gloo = self._run_rendezvous(lambda: gloo(self._store, self.rank, self.size, options))
        self.gloo._set_default_timeout(timedelta(seconds=2 * self._timeout_s))

        gpu_uuids = self.gather(str(torch.cuda.get_device_properties(device).uuid) if device.type == "cuda" else None)
        # NCCL needs a separate GPU for each rank.
        if all(gpu_uuids) and len(set(gpu_uuids)) == self.size and dist.is_nccl_available():
            self._connect_gpus(device, pg_options)

    def _connect_gpus(self, device: torch.device, pg_options: Any) -> None:
        self._store.set_timeout(timedelta(seconds=_CONNECT_TIMEOUT_S))  # bounds the wait for rank 0's NCCL unique ID
        store = PrefixStore("nccl", self._store)
        self.nccl = Communicator(store, self.rank, self.size, device, self._timeout_s, pg_options, self._is_stuck)
        warmup_work = self._run_rendezvous(self.nccl.connect)
        self.track(warmup_work, on_nccl=True)
        self.wait(warmup_work)

    def _run_rendezvous(self, connect: Callable[[], Any]) -> Any:
        """Run the blocking `connect` in a thread, while syncing the local rendezvous store with the peers' stores."""
        future: Future[Any] = Future()

        def run_connect() -> None:
            try:
                future.set_result(connect())
            except RuntimeError as error:
                future.set_exception(ConnectError(format_backend_error(error)))

        thread = threading.Thread(target=run_connect, name="gosgd-connect")
        thread.start()
        self.waiting_since = time.monotonic()
        while True:
            thread.join(0.001)
            done = future.done()  # read first, so that the thread's last store keys are sent before returning
            local_records = {key: self._store.get(key) for key in self._store.list_keys() if key not in self._peer_keys}
            for key, value in self._peers.swap_records(local_records).items():
                if key not in self._peer_keys:
                    self._peer_keys.add(key)
                    self._store.set(key, value)
            if done:
                return future.result()
            self._check_liveness()

    def mark_failed(self, reason: str) -> None:
        """Make all later operations fail. Once this returns, the watchdog thread no longer calls `Peers.check`."""
        with self._check_lock:
            self._failure_reason = self._failure_reason or reason

    def close(self) -> None:
        """Abort all operations and connections immediately, without waiting for the other workers."""
        self.mark_failed("the group is closed")
        if self._links is not None:
            self._links.close()
        if self.nccl is not None:
            self.nccl.close()
        # gloo's `abort` is a no-op, so shut down its sockets to stop its threads from waiting for a hung peer.
        keys = [key for key in self._peer_keys if key.startswith("listeners/")]
        peer_addresses = {(host, port) for key in keys for host, port in json.loads(self._store.get(key))}
        for sock in _open_sockets() if self._listeners else ():
            with contextlib.suppress(OSError):
                if sock.getpeername()[:2] in peer_addresses or sock.getsockname()[:2] in self._listeners:
                    sock.shutdown(socket.SHUT_RDWR)
        self._listeners = []
        if self.gloo is not None:
            _retired_backends.append((self.gloo, self._pending_gloo_work))
        self.gloo = self.nccl = None
        self._pending_gloo_work, self._pending_nccl_work = [], {}
        _release_idle_backends()

    # ---- operations

    def begin_sum(self, tensor: Tensor) -> Callable[[], None]:
        """Start an asynchronous in-place all-reduce, and return a function that waits for it.

        An aborted NCCL operation can appear to succeed, so trust a GPU result only after a later CPU collective.
        """
        return self._start_collective(tensor, lambda backend: backend.allreduce([tensor]))

    def sum(self, tensor: Tensor) -> None:
        self._wait_and_verify(tensor, self.begin_sum(tensor))

    def broadcast(self, tensor: Tensor, source: int) -> None:
        """Broadcast a tensor in place. `source` is a rank within this group."""
        options = dist.BroadcastOptions()
        options.rootRank = source
        self._wait_and_verify(
            tensor, self._start_collective(tensor, lambda backend: backend.broadcast([tensor], options))
        )

    def _wait_and_verify(self, tensor: Tensor, wait: Callable[[], None]) -> None:
        wait()
        if self.nccl is not None and tensor.is_cuda:
            # An aborted NCCL kernel skips its copies but still signals them, so peers can finish without an error and
            # with garbage values. The barrier detects this, because the aborting worker never joins it.
            self.barrier()

    def gather(self, value: Any) -> list[Any]:
        """All-gather one value per worker. It is sent as JSON, because unpickling would run the sender's code."""
        payload = json.dumps(value).encode()
        lengths = torch.zeros(self.size, dtype=torch.int64, device="cpu")
        lengths[self.rank] = len(payload)
        self.sum(lengths)
        gathered = torch.zeros(int(lengths.sum()), dtype=torch.uint8, device="cpu")
        rank_payloads = torch.split(gathered, lengths.tolist())
        rank_payloads[self.rank].copy_(torch.frombuffer(bytearray(payload), dtype=torch.uint8))
        self.sum(gathered)
        return [json.loads(part.numpy().tobytes()) for part in rank_payloads]

    def gather_bytes(self, own: bytes) -> list[bytes]:
        """All-gather equal-length byte strings over direct TCP connections."""
        if self.size == 1:
            return [own]
        self.waiting_since = time.monotonic()
        if not self._failure_reason:
            try:
                if self._links is None:
                    self._links = links = DirectLinks(self.rank, self._host, self._check_liveness, _LIVENESS_CHECK_S)
                    links.connect(self.gather(links.endpoint))
                return self._links.gather(own)
            except OSError as error:
                self._failure_reason = str(error)
            self._check_liveness()  # prefer an error that names the failed worker to the socket error
        raise GroupBrokenError(self._failure_reason)

    def barrier(self) -> None:
        self.sum(torch.zeros(1, device="cpu"))

    def _start_collective(self, tensor: Tensor, operation: Callable[[Any], Any]) -> Callable[[], None]:
        """Start a collective. Errors are deferred until the wait, because the caller may be a backward hook."""
        if self.size == 1:
            return lambda: None
        nccl = self.nccl if tensor.is_cuda else None
        work = None
        if not self._failure_reason:
            try:
                with launch_failures_as_dist_errors():
                    work = operation(self.gloo if nccl is None else nccl.backend)
                self.track(work, on_nccl=nccl is not None)
            except dist.DistError as error:
                self._failure_reason = format_backend_error(error)
        return lambda: self.wait(work)

    def track(self, work: Any, on_nccl: bool) -> None:
        """Register an in-flight gloo or NCCL `Work`, which the caller must later pass to `wait`."""
        if on_nccl:
            self._pending_nccl_work[work] = time.monotonic()
        else:
            self._pending_gloo_work = [
                *(earlier for earlier in self._pending_gloo_work if not earlier.is_completed()),
                work,
            ]
            _release_idle_backends()

    def wait(self, work: Any) -> None:
        """Block the CPU until a collective completes, even on NCCL, since a peer failure would corrupt its result."""
        self.waiting_since = time.monotonic()
        poll_work = _poll_nccl_work if work in self._pending_nccl_work else _poll_gloo_work
        while not self._failure_reason:
            try:
                if poll_work(work) and not self._failure_reason:  # an aborted operation may report success
                    self._pending_nccl_work.pop(work, None)
                    # Drop the reference to the finished work, so that its tensor can be freed.
                    self._pending_gloo_work = [other for other in self._pending_gloo_work if other is not work]
                    return
            except RuntimeError as error:
                self._failure_reason = self._failure_reason or format_backend_error(error)
            self._check_liveness()  # also after a backend error, to report which worker has failed
        raise GroupBrokenError(self._failure_reason)

    def _check_liveness(self) -> None:
        self._check_peers_and_timeout(self.waiting_since)
        self._while_waiting()

    def _check_peers_and_timeout(self, start_time: float) -> None:
        with self._check_lock:
            self._peers.check()
        if time.monotonic() - start_time > self._timeout_s:
            raise GroupBrokenError(f"a collective operation timed out after {self._timeout_s:g} s")

    def _is_stuck(self) -> bool:
        """Watchdog callback: if a pending NCCL operation can never finish, mark the group failed and return True."""
        start_time = min(self._pending_nccl_work.copy().values(), default=math.inf)
        if time.monotonic() - start_time < _WATCHDOG_GRACE_S:
            return False
        with self._check_lock:
            try:
                if not self._failure_reason:
                    self._check_peers_and_timeout(start_time)
            except GroupBrokenError as error:
                self._failure_reason = str(error)
        return bool(self._failure_reason)


def _poll_gloo_work(work: Any) -> bool:
    with contextlib.suppress(RuntimeError):  # either the polling timeout, or a real error that is re-raised below
        return bool(work.wait(timedelta(seconds=_LIVENESS_CHECK_S)))
    return bool(work.is_completed() and work.wait())


def _poll_nccl_work(work: Any) -> bool:
    # Poll, because `wait(timeout)` aborts the communicator when the timeout expires. The final `wait` is still needed:
    # it raises if the completed operation failed, and makes the current stream wait for the result.
    deadline = time.monotonic() + _LIVENESS_CHECK_S
    while not work.is_completed():
        if time.monotonic() > deadline:
            return False
        time.sleep(_NCCL_POLL_INTERVAL_S)
    return bool(work.wait())


def format_backend_error(error: Exception) -> str:
    """Join all lines of a gloo or NCCL error, since NCCL puts the cause last, and drop the stack trace."""
    return " ".join(str(error).partition("\nException raised from")[0].split())


def _open_sockets() -> Iterator[socket.socket]:
    """Yield a temporary duplicate of each IPv4 or IPv6 socket that this process has open."""
    for path in [*Path("/proc/self/fd").iterdir()]:
        try:
            if not str(path.readlink()).startswith("socket:"):
                continue
            sock = socket.socket(fileno=os.dup(int(path.name)))
        except OSError:  # the descriptor was closed after the directory was listed
            continue
        with sock:
            if sock.family in (socket.AF_INET, socket.AF_INET6):
                yield sock


def _listening_addresses() -> set[Address]:
    return {
        sock.getsockname()[:2] for sock in _open_sockets() if sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
    }
