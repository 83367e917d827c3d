"""A process group of gloo, and of NCCL if each member has a GPU of its own, that can be given up at any moment."""

from __future__ import annotations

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
from torch._C._distributed_c10d import HashStore, PrefixStore

from gosgd.gossip.methods.balanced_sync.communicator import Communicator
from gosgd.gossip.methods.balanced_sync.direct_links import DirectLinks

_LOOK_S = 0.02
"""Time between two looks at the other members, while an operation is under way."""
_POLL_S = 0.0001
_UNWATCHED_S = 0.25
"""Age from which on the watcher of NCCL looks after an operation. Short steps then do not share the interpreter."""
_CONNECT_S = 20.0
"""Time limit of gloo's connection. A process that has given up its group cannot end before it."""

Address = tuple[str, int]


_retired: list[tuple[Any, list[Any]]] = []
"""Closed backends of gloo with their operations. If a connection ends in the middle of a message, gloo does not wake
the operation, which runs until its time limit. The destructor of the backend would wait for it."""


def _release_retired() -> None:
    for _, works in _retired:
        works[:] = [work for work in works if not work.is_completed()]
    _retired[:] = [entry for entry in _retired if entry[1]]


@atexit.register
def _never_release_retired() -> None:
    _release_retired()
    for entry in _retired:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(entry))


class GroupBrokenError(Exception):
    """A group cannot complete an operation. The operation may have succeeded on other members."""


class ConnectError(GroupBrokenError):
    """gloo or NCCL has raised an error in this member while it connected."""


class Peers(Protocol):
    """The other members of a group."""

    def check(self) -> None:
        """Raise a `GroupBrokenError` if one of them will not take part. Any one thread may call it at a time."""

    def swap_records(self, own: Mapping[str, bytes]) -> Mapping[str, bytes]:
        """Publish this member's records for the connection, and return those of the others that have arrived."""


class QuorumGroup:
    """The process group of one quorum. It is independent of torch.distributed's default group.

    Every wait looks at the other members meanwhile, and raises a `GroupBrokenError` if one of them is lost. Then the
    caller must `close` the group, and must not reuse the tensors of operations that it has begun.

    Args:
        timeout_s: longest wait for an operation.
        while_waiting: is called often during every wait.

    Attributes:
        gloo: carries tensors on the CPU, and those on GPUs if there is no `nccl`. It is None for a single member.
        waiting_since: when the last wait began, on the monotonic clock.
    """

    def __init__(
        self, rank: int, size: int, peers: Peers, timeout_s: float, while_waiting: Callable[[], None] = lambda: None
    ) -> None:
        self.rank = rank
        self.size = size
        self._peers = peers
        self._checking = threading.RLock()
        self._timeout_s = timeout_s
        self._while_waiting = while_waiting
        self._store: Any = HashStore()
        self._foreign_keys: set[str] = set()
        self._listeners: list[Address] = []
        self._failure = ""
        self._on_gloo: list[Any] = []
        self._on_nccl: dict[Any, float] = {}
        self._host = ""
        self._links: DirectLinks | None = None
        self.gloo: Any = None
        self.nccl: Communicator | None = None
        self.waiting_since = time.monotonic()

    # ---- connection

    def connect(self, host: str, device: torch.device, pg_options: Any = None) -> None:
        """Connect to the other members.

        Args:
            host: the address at which they reach this one.
            pg_options: as for `init_process_group`; see `communicator.nccl_options`.
        """
        if self.size == 1:
            return
        self._host = host
        gloo: Any = dist.ProcessGroupGloo
        options = gloo._Options()
        options._timeout = timedelta(seconds=_CONNECT_S)
        options._threads = 2
        before = _listening_addresses()
        interface = os.environ.get("GLOO_SOCKET_IFNAME", "").partition(",")[0]
        options._devices = [gloo.create_device(interface=interface) if interface else gloo.create_device(hostname=host)]
        self._listeners = sorted(_listening_addresses() - before)
        self._store.set(f"listeners/{self.rank}", json.dumps(self._listeners))
        self.gloo = self._with_records(lambda: gloo(self._store, self.rank, self.size, options))
        self.gloo._set_default_timeout(timedelta(seconds=2 * self._timeout_s))

        gpus = self.gather(str(torch.cuda.get_device_properties(device).uuid) if device.type == "cuda" else None)
        if all(gpus) and len(set(gpus)) == self.size and dist.is_nccl_available():  # NCCL refuses two ranks on a GPU
            self._connect_gpus(device, pg_options)

    def _connect_gpus(self, device: torch.device, pg_options: Any) -> None:
        self._store.set_timeout(timedelta(seconds=_CONNECT_S))  # for NCCL's address, which the first member sends
        store = PrefixStore("nccl", self._store)
        self.nccl = Communicator(store, self.rank, self.size, device, self._timeout_s, pg_options, self._is_stuck)
        first = self._with_records(self.nccl.connect)
        self.track(first, on_nccl=True)
        self.wait(first)

    def _with_records(self, connect: Callable[[], Any]) -> Any:
        """Call a function that blocks in a thread, and copy records between its store and the others meanwhile."""
        result: Future[Any] = Future()

        def call() -> None:
            try:
                result.set_result(connect())
            except RuntimeError as error:
                result.set_exception(ConnectError(text_of(error)))

        thread = threading.Thread(target=call, name="gosgd-connect")
        thread.start()
        self.waiting_since = time.monotonic()
        while True:
            thread.join(0.001)
            done = result.done()  # first, because the others may need the last record of the thread
            own = {key: self._store.get(key) for key in self._store.list_keys() if key not in self._foreign_keys}
            for key, value in self._peers.swap_records(own).items():
                if key not in self._foreign_keys:
                    self._foreign_keys.add(key)
                    self._store.set(key, value)
            if done:
                return result.result()
            self._look()

    def mark_failed(self, reason: str) -> None:
        """Let all later operations fail. No other thread asks the `Peers` anything after this has returned."""
        with self._checking:
            self._failure = self._failure or reason

    def close(self) -> None:
        """End all operations and connections at once, whatever the other members do."""
        self.mark_failed("the group is closed")
        if self._links is not None:
            self._links.close()
        if self.nccl is not None:
            self.nccl.close()
        # gloo's `abort` does nothing, and its threads would wait for a frozen member until their time limit.
        keys = [key for key in self._foreign_keys if key.startswith("listeners/")]
        theirs = {(host, port) for key in keys for host, port in json.loads(self._store.get(key))}
        for found in _sockets() if self._listeners else ():
            with contextlib.suppress(OSError):
                if found.getpeername()[:2] in theirs or found.getsockname()[:2] in self._listeners:
                    found.shutdown(socket.SHUT_RDWR)
        self._listeners = []
        if self.gloo is not None:
            _retired.append((self.gloo, self._on_gloo))
        self.gloo = self.nccl = None
        self._on_gloo, self._on_nccl = [], {}
        _release_retired()

    # ---- operations

    def begin_sum(self, tensor: Tensor) -> Callable[[], None]:
        """Begin to replace a tensor by its sum over all members. Return a function that waits for the result.

        On a GPU the result is valid only if a later operation on the CPU succeeds too; see `_complete`.
        """
        return self._begin(tensor, lambda backend: backend.allreduce([tensor]))

    def sum(self, tensor: Tensor) -> None:
        """Replace a tensor by its sum over all members."""
        self._complete(tensor, self.begin_sum(tensor))

    def broadcast(self, tensor: Tensor, source: int) -> None:
        """Replace a tensor by that of the member with a rank in this group."""
        options = dist.BroadcastOptions()
        options.rootRank = source
        self._complete(tensor, self._begin(tensor, lambda backend: backend.broadcast([tensor], options)))

    def _complete(self, tensor: Tensor, wait: Callable[[], None]) -> None:
        wait()
        if self.nccl is not None and tensor.is_cuda:
            # The kernel of a member that aborts skips its copies, but still signals them. So the operation can end here
            # without an error, and with any values. That member does not take part in the barrier.
            self.barrier()

    def gather(self, value: Any) -> list[Any]:
        """Return the value of every member. It is sent as JSON, because unpickling would run the sender's code."""
        text = json.dumps(value).encode()
        lengths = torch.zeros(self.size, dtype=torch.int64, device="cpu")
        lengths[self.rank] = len(text)
        self.sum(lengths)
        joined = torch.zeros(int(lengths.sum()), dtype=torch.uint8, device="cpu")
        parts = torch.split(joined, lengths.tolist())
        parts[self.rank].copy_(torch.frombuffer(bytearray(text), dtype=torch.uint8))
        self.sum(joined)
        return [json.loads(part.numpy().tobytes()) for part in parts]

    def gather_bytes(self, own: bytes) -> list[bytes]:
        """Return the bytes of every member, which must be equally many. Each sends its own directly to all others."""
        if self.size == 1:
            return [own]
        self.waiting_since = time.monotonic()
        if not self._failure:
            try:
                if self._links is None:
                    host = self._listeners[0][0] if self._listeners else self._host  # on the interface of gloo
                    self._links = links = DirectLinks(self.rank, host, self._look, _LOOK_S)
                    links.connect(self.gather(links.card))
                return self._links.gather(own)
            except OSError as error:
                self._failure = str(error)
            self._look()  # it may know the cause
        raise GroupBrokenError(self._failure)

    def barrier(self) -> None:
        """Wait until all members have called this."""
        self.sum(torch.zeros(1, device="cpu"))

    def _begin(self, tensor: Tensor, operation: Callable[[Any], Any]) -> Callable[[], None]:
        """Begin an operation. An error is kept for the wait, because the caller may be a hook of the backward pass."""
        if self.size == 1:
            return lambda: None
        nccl = self.nccl if tensor.is_cuda else None
        work = None
        if not self._failure:
            try:
                work = operation(self.gloo if nccl is None else nccl.backend)
                self.track(work, on_nccl=nccl is not None)
            except dist.DistError as error:
                self._failure = text_of(error)
        return lambda: self.wait(work)

    def track(self, work: Any, on_nccl: bool) -> None:
        """Take note of an operation of `gloo` or `nccl` that has begun. It must be passed to `wait` later."""
        if on_nccl:
            self._on_nccl[work] = time.monotonic()
        else:
            self._on_gloo = [*(earlier for earlier in self._on_gloo if not earlier.is_completed()), work]
            _release_retired()

    def wait(self, work: Any) -> None:
        """Wait on the host for an operation. Only then is it known whether its result is valid."""
        self.waiting_since = time.monotonic()
        completes = _completes_on_nccl if work in self._on_nccl else _completes_on_gloo
        while not self._failure:
            try:
                if completes(work) and not self._failure:  # an aborted operation may report success
                    self._on_nccl.pop(work, None)
                    self._on_gloo = [other for other in self._on_gloo if other is not work]  # it keeps its tensor
                    return
            except RuntimeError as error:
                self._failure = self._failure or text_of(error)
            self._look()  # after an error it may know the cause
        raise GroupBrokenError(self._failure)

    def _look(self) -> None:
        self._check(self.waiting_since)
        self._while_waiting()

    def _check(self, began_at: float) -> None:
        with self._checking:
            self._peers.check()
        if time.monotonic() - began_at > self._timeout_s:
            raise GroupBrokenError(f"a collective operation timed out after {self._timeout_s:g} s")

    def _is_stuck(self) -> bool:
        """Return whether an operation of NCCL will not end. The group has failed then. Its watcher calls this."""
        began_at = min(self._on_nccl.copy().values(), default=math.inf)
        if time.monotonic() - began_at < _UNWATCHED_S:
            return False
        with self._checking:
            try:
                if not self._failure:
                    self._check(began_at)
            except GroupBrokenError as error:
                self._failure = str(error)
        return bool(self._failure)


def _completes_on_gloo(work: Any) -> bool:
    with contextlib.suppress(RuntimeError):  # the time limit of this wait, or an error that is raised again below
        return bool(work.wait(timedelta(seconds=_LOOK_S)))
    return bool(work.is_completed() and work.wait())


def _completes_on_nccl(work: Any) -> bool:
    # With a time limit, `wait` aborts the communicator when that is over. It is still needed: it raises the error of
    # a failed operation, which counts as completed, and it lets the current stream wait for the result.
    deadline = time.monotonic() + _LOOK_S
    while not work.is_completed():
        if time.monotonic() > deadline:
            return False
        time.sleep(_POLL_S)
    return bool(work.wait())


def text_of(error: Exception) -> str:
    """Return an error of gloo or NCCL as one line, without its stack. NCCL has the cause in its last line."""
    return " ".join(str(error).partition("\nException raised from")[0].split())


def _sockets() -> Iterator[socket.socket]:
    """Yield the internet sockets of this process. Each is a copy of the descriptor, which is closed afterwards."""
    for path in [*Path("/proc/self/fd").iterdir()]:
        try:
            if not str(path.readlink()).startswith("socket:"):
                continue
            found = socket.socket(fileno=os.dup(int(path.name)))
        except OSError:  # it has been closed meanwhile
            continue
        with found:
            if found.family in (socket.AF_INET, socket.AF_INET6):
                yield found


def _listening_addresses() -> set[Address]:
    return {one.getsockname()[:2] for one in _sockets() if one.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)}
