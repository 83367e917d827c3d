"""Server of the central variable: one thread for each connection, one lock for all moves."""

from __future__ import annotations

import contextlib
import logging
import math
import secrets
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from multiprocessing import AuthenticationError
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.parameter_server import server_protocol as protocol
from gosgd.gossip.communication.parameter_server import snapshots
from gosgd.gossip.communication.parameter_server.central_variable import CentralVariable, Snapshot, map_vector
from gosgd.gossip.communication.parameter_server.remote_workers import RemoteWorker
from gosgd.gossip.communication.parameter_server.server_protocol import SocketChannel
from gosgd.utils.atomic_files import write_atomically
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")
START_S = 120.0
REPORT_S = 5.0
GRACE_S, CUT_GRACE_S = 5.0, 60.0
"""Time in which a worker of another host can connect again before it counts as lost: after its host has closed the
connection, as happens when the worker dies, and after the link was cut."""
_POLL_S = 0.1
_REFUSED_S = 0.5
_HANDSHAKES = 64
_MEASURED = ("elastic", "flush", "fetch", "peek", "leave")


@dataclass
class _Client:
    """A worker that is connected, or that may connect again.

    Attributes:
        model: elements of its weight vector, and the fingerprint of its model.
        buffer: [D], in which vectors are handed over.
        channel: its newest connection.
        expires: time after which it counts as lost; infinity while it is connected.
        offer: initial value that it proposes for w~.
        remote: represents it on this host, if it runs on another.
    """

    member: WorkerId
    model: tuple[int, int]
    buffer: Tensor
    channel: SocketChannel
    expires: float = math.inf
    offer: Snapshot | None = None
    remote: RemoteWorker | None = None


class Server:
    """Serves the central variable until every worker has left.

    Args:
        directory: of the job. If an earlier server was killed, this one continues from the state in it.
        restarts: whether lost workers are restarted, so that the server waits for them.
        report: called with the version and the metrics every few seconds, and at the end.
        start_s: time that the first workers wait for the others.
        folder: of snapshots on disk; None for none.
        listener: socket for workers of other hosts.
        key: of the job; by default a new one, which the workers of this host read from the job directory.
    """

    def __init__(
        self,
        directory: ShmDirectory,
        restarts: bool = False,
        report: Callable[[int, dict[str, Any]], None] | None = None,
        start_s: float = START_S,
        folder: Path | None = None,
        listener: socket.socket | None = None,
        key: bytes = b"",
    ) -> None:
        self._directory, self._restarts, self._report, self._folder = directory, restarts, report, folder
        self._deadline = time.monotonic() + start_s
        self._members = JobMembers(directory)
        self._lock = threading.Condition()
        self._clients: dict[int, _Client] = {}
        self._lost: set[int] = set()
        # Strangers on the network must not keep out the workers of this host.
        self._handshakes = {remote: threading.BoundedSemaphore(_HANDSHAKES) for remote in (False, True)}
        self._requests: list[tuple[str, int, float, float]] = []
        self._reported = time.monotonic()
        self._simulated_seconds: float | None = None  # of the last request
        self._ending = self._refusing = False
        self._job_step = 0  # of the snapshot that w~ started with
        self._snapshot_s, self._saved_at, self._saved = 0.0, time.monotonic(), -1
        self._saving: threading.Thread | None = None
        self._variable = CentralVariable.open(directory.tensors / protocol.VARIABLE, directory.capacity)
        if self._variable is not None:
            _log.warning("parameter server: restarted, continuing after %d updates", self._variable.moves)
        self._key = key or secrets.token_bytes(32)
        write_atomically(directory.path / protocol.KEY, lambda draft: draft.write_bytes(self._key), flush=False)
        local = protocol.listen(directory.path / protocol.SOCKET)
        self._listeners = [local] if listener is None else [local, listener]

    def end(self) -> None:
        """End as soon as no worker is connected; may be called by a signal handler."""
        self._ending = True

    def run(self, parent: int | None = None) -> None:
        """Serve until the end.

        Args:
            parent: pipe that closes when the parent process dies.
        """
        try:
            while not self._finished():
                for ready in wait([*self._listeners, *([] if parent is None else [parent])], _POLL_S):
                    if isinstance(ready, socket.socket):
                        self._accept(ready)
                    else:
                        parent, self._ending = None, True
                if time.monotonic() - self._reported >= REPORT_S:
                    self._report_requests()
                due = 0 < self._snapshot_s <= time.monotonic() - self._saved_at
                if due and (self._saving is None or not self._saving.is_alive()):
                    # In the background: meanwhile workers can connect.
                    self._saving = threading.Thread(target=self._save, name="gosgd-snapshot", daemon=True)
                    self._saving.start()
            with contextlib.suppress(FileNotFoundError):  # the job directory may have been removed
                (self._directory.path / protocol.FINISHED).touch(mode=0o600)
        finally:
            for listener in self._listeners:
                listener.close()
            self._report_requests()
            if self._saving is not None:
                self._saving.join()
            self._save()

    def _accept(self, listener: socket.socket) -> None:
        try:
            channel = SocketChannel(listener.accept()[0])
        except OSError as error:  # too many open files: workers wait in the listener's queue
            if not self._refusing:
                _log.warning("parameter server: no worker can connect: %s", error)
            self._refusing = True
            time.sleep(_REFUSED_S)
            return
        self._refusing = False
        if self._handshakes[channel.remote].acquire(blocking=False):
            threading.Thread(target=self._serve, args=(channel,), name="gosgd-client", daemon=True).start()
        else:
            channel.close()

    def _report_requests(self) -> None:
        """Report metrics of the requests since the last report."""
        with self._lock:
            requests, self._requests = self._requests, []
            elapsed, self._reported = time.monotonic() - self._reported, time.monotonic()
            if self._report is None or self._variable is None or not requests:
                return
            version = self._variable.version
            workers = sum(not self._variable.left[rank] for rank in self._clients)
        waited = {rank: [waited for _, one, waited, _ in requests if one == rank] for _, rank, _, _ in requests}
        figures = {
            "per_second": {do: count / elapsed for do, count in sorted(Counter(do for do, *_ in requests).items())},
            "waiting_s": {str(rank): {"mean": sum(w) / len(w), "max": max(w)} for rank, w in sorted(waited.items())},
            "busy": sum(busy for *_, busy in requests) / elapsed,
            "version": version,
            "workers": workers,
        }
        if self._simulated_seconds is not None:
            figures["simulated_seconds"] = self._simulated_seconds
        self._report(version, figures)

    def _save(self) -> None:
        """Write a snapshot to disk if w~ has changed since the last one."""
        self._saved_at = time.monotonic()
        with self._lock:
            if self._folder is None or self._variable is None or self._variable.version == self._saved:
                return
            job_step = self._members.total_steps(earlier=True) // self._directory.founders
            snapshot = self._variable.snapshot()._replace(job_step=job_step)
        self._saved = snapshot.version
        snapshots.write(self._folder, snapshot)

    # ---- members of the job

    def _finished(self) -> bool:
        """Whether no worker is connected and none is expected."""
        with self._lock:
            for client in [client for client in self._clients.values() if time.monotonic() >= client.expires]:
                self._remove(client)
            return not self._clients and (self._ending or all(map(self._gone, self._ranks())))

    def _remove(self, client: _Client) -> None:
        rank = client.member.rank
        left = self._variable is not None and self._variable.left[rank] == 1
        if not left:
            self._lost.add(rank)
            _log.warning(
                "parameter server: worker %d has disconnected without leaving the job; the worker has failed or lost"
                " its network connection",
                rank,
            )
        if client.remote is not None:
            client.remote.leave(finished=left)
        del self._clients[rank]

    def _ranks(self) -> set[int]:
        """Ranks of the workers that have connected or may still connect."""
        expected = {*range(self._directory.founders), *self._lost}
        return {*(rank for rank in expected if not self._directory.given_up(rank)), *self._clients}

    def _gone(self, rank: int) -> bool:
        """Whether a worker has left, perhaps while it could not reach this server, or is lost and not restarted."""
        if self._variable is not None and self._variable.left[rank] == 1:
            return True
        count = self._members.generations()[rank]
        if rank not in self._clients and count and self._members.status_of(WorkerId(rank, count - 1)).gone:
            return True
        return rank in self._lost and (self._ending or not self._restarts)

    # ---- connections, each served by a thread of its own

    def _serve(self, channel: SocketChannel) -> None:
        try:
            hello = channel.authenticate_worker(self._key)
        except (EOFError, OSError, AuthenticationError, AssertionError):
            _log.warning(
                "parameter server: rejected a connection without the key of this job (authentication failed or timed"
                " out)"
            )
            channel.close()
            return
        finally:
            self._handshakes[channel.remote].release()
        grace_s = 0.0
        try:
            client = self._register(channel, hello)
            while True:
                message = channel.receive(client.buffer)
                if answer := self._answer(client, message):
                    channel.send(answer, client.buffer if message["do"] in protocol.ANSWERED_WITH_VECTOR else None)
        except (EOFError, ConnectionError):
            grace_s = GRACE_S
        except OSError as error:
            grace_s = CUT_GRACE_S
            _log.warning("parameter server: lost a connection: %s", error)
        except Exception as error:
            mistake = isinstance(error, UserError)
            _log.warning("parameter server: rejected a worker: %s", error, exc_info=not mistake)
            with contextlib.suppress(OSError):
                channel.send({"refused": str(error) or repr(error), "mistake": mistake})
        with self._lock:
            for client in self._clients.values():
                if client.channel is channel:
                    away = channel.remote and not self._gone(client.member.rank)
                    client.expires = time.monotonic() + (grace_s if away else 0.0)
            channel.close()
            self._lock.notify_all()

    def _register(self, channel: SocketChannel, hello: dict[str, Any]) -> _Client:
        """Register a connection, and tell the worker the number of its last request that was carried out."""
        me, model = WorkerId(*hello["member"]), (hello["dimension"], hello["fingerprint"])
        rank = me.rank
        with self._lock:
            self._check(me, model)
            while (client := self._clients.get(rank)) is not None and client.expires == math.inf:
                client.channel.shut_down()  # its thread finishes the request that it has begun
                self._lock.wait()
            if client is not None and client.member != me:
                self._remove(client)
                client = None
            if client is None:
                path, dtype = self._directory.tensors / protocol.buffer(rank), getattr(torch, hello["dtype"])
                client = _Client(me, model, map_vector(path, model[0], dtype), channel)
                if channel.remote:
                    client.remote = RemoteWorker(self._directory, rank, client.buffer, model[1])
            client.channel, client.expires, self._clients[rank] = channel, math.inf, client
            self._lost.discard(rank)
            self._snapshot_s = hello["snapshot_s"]
            request, number = (0, 0) if self._variable is None else self._variable.last(rank)
            version = 0 if self._variable is None else self._variable.version
        made = 0 < request == hello["request"]  # but its answer was lost: the buffer still holds the vector
        channel.send({"request": request, "number": number, "version": version}, client.buffer if made else None)
        return client

    def _check(self, me: WorkerId, model: tuple[int, int]) -> None:
        """Check that a worker belongs to the job.

        Raises:
            UserError: it has another model, or another process has taken its place.
        """
        rank, known = me.rank, self._clients.get(me.rank)
        if not 0 <= rank < self._directory.capacity:
            raise UserError(
                f"got a connection from worker {rank}, expected a rank from 0 to {self._directory.capacity - 1}"
            )
        if known is not None and me < known.member:
            raise UserError(
                f"rejected a stale connection: process {me.generation} of worker {rank} has been replaced by process"
                f" {known.member.generation} after a restart"
            )
        others = [client.model for client in self._clients.values() if client is not known]
        if any(other != model for other in (others if self._variable is None else [self._variable.model])):
            raise UserError(
                f"got a different model on worker {rank}, expected the same model on every worker (names, shapes,"
                " dtype, frozen values)"
            )

    def _answer(self, client: _Client, message: dict[str, Any]) -> dict[str, Any]:
        """Carry out a request; returns the answer, empty if none is expected."""
        arrived, do, rank = time.monotonic(), message["do"], client.member.rank
        if do == "publish" and client.remote is not None:  # without the lock, so that no move waits for this copy
            client.remote.update(message["steps"], message["finished"])
            client.remote.publish(client.buffer, message["step"], message["job_step"])
            return {}
        with self._lock:
            start_time = time.monotonic()
            if do == "join":
                self._wait_for_others(client, message)
            elif client.remote is not None:
                client.remote.update(message["steps"], message["finished"])
            answer = self._carry_out(client, do, message)
            if do in _MEASURED:
                self._requests.append((do, rank, start_time - arrived, time.monotonic() - start_time))
                self._simulated_seconds = message.get("simulated_seconds")
            if client.remote is not None and answer:
                answer["others"] = self._steps(one for one in self._members.all_members() if one.rank != rank)
                answer["phase"] = self._members.phase()
        return answer

    def _carry_out(self, client: _Client, do: str, message: dict[str, Any]) -> dict[str, Any]:
        rank, buffer, variable = client.member.rank, client.buffer, self._variable
        assert variable is not None, f"got {do!r} before 'join'"
        number, answer = 0, dict[str, Any]()
        match do:
            case "join":
                variable.left[rank] = 0
                buffer.copy_(variable.vector)
                me = client.member if client.remote is None else client.remote.me
                answer["job_step"] = self._job_step
                answer["before"] = self._steps(WorkerId(rank, age) for age in range(me.generation))
            case "elastic":
                number = variable.elastic(buffer, message["alpha"], rank, message["request"])
            case "flush":
                number = variable.flush(buffer, message["share"], rank, message["request"])
            case "fetch":
                number = variable.fetch(buffer, rank, message["request"])
            case "peek":
                buffer.copy_(variable.vector)
            case "leave":
                answer["last"] = all(map(self._gone, self._ranks() - {rank}))
                if not (answer["last"] or message["only_last"]):  # the last one leaves when it disconnects
                    variable.left[rank] = 1
            case "bye":
                variable.left[rank] = 1
                return {}
            case _:
                raise UserError(
                    f"the parameter server got the unknown request {do!r}; use the same gosgd version on all hosts"
                )
        return answer | {"number": number, "version": variable.version}

    def _steps(self, members: Iterable[WorkerId]) -> list[int]:
        """Return the largest step count, the local steps made in this job, and those of the job that it continues."""
        statuses = [self._members.status_of(member) for member in members]
        step = max((status.step for status in statuses), default=0)
        made = sum(status.process_steps for status in statuses)
        earlier = max((status.earlier_steps for status in statuses), default=0)
        return [step, made, earlier]

    def _wait_for_others(self, client: _Client, message: dict[str, Any]) -> None:
        """Wait for all founders, or until the time limit; then w~ starts with the newest vector."""
        client.offer = Snapshot(client.buffer, message["parameters"], message["version"], client.model[1])
        while self._variable is None:
            offers = {rank: other.offer for rank, other in self._clients.items() if other.offer is not None}
            missing = self._ranks() - self._lost - {*offers}
            if client.channel.poll():
                raise EOFError("the worker has disconnected")
            if missing and time.monotonic() < self._deadline:
                self._lock.wait(_POLL_S)
                continue
            if missing:
                _log.warning("parameter server: starting without workers %s, which have not started", sorted(missing))
                self._lost |= missing - {*self._clients}  # until they connect; others still send their vector
            rank, start = max(offers.items(), key=lambda offer: (offer[1].version, -offer[0]))
            whose = f"worker {rank}'s vector"
            kept = None if self._folder is None else snapshots.newest(self._folder, *client.model)
            if kept is not None and kept.version > start.version:
                start, whose, self._job_step = kept, "the newest snapshot", kept.job_step
            path = self._directory.tensors / protocol.VARIABLE
            self._variable = CentralVariable.create(path, start, self._directory.capacity)
            _log.info("parameter server: starting with %s, version %d", whose, start.version)
            self._lock.notify_all()
