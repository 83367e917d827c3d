"""The parameter server. Each connection has its own thread, and one lock serializes all updates."""

import contextlib
import logging
import math
import secrets
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass
from multiprocessing import AuthenticationError
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.mailboxes import LoadTag
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.parameter_server import server_protocol as protocol
from gosgd.gossip.communication.parameter_server import snapshots
from gosgd.gossip.communication.parameter_server.central_variable import CentralVariable, Snapshot, map_vector
from gosgd.gossip.communication.parameter_server.remote_workers import RemoteWorker
from gosgd.gossip.communication.parameter_server.server_protocol import SocketChannel
from gosgd.gossip.weights.tensor_pieces import digest
from gosgd.gossip.weights.weight_sample import sample_indices
from gosgd.utils.atomic_files import write_atomically, write_shm_text
from gosgd.utils.errors import UserError
from gosgd.utils.save_interval import save_interval_s

_log = logging.getLogger("gosgd")
START_TIMEOUT_S = 120.0  # timeout for all initial workers to join
METRICS_INTERVAL_S = 5.0
GRACE_S, OUTAGE_GRACE_S = 5.0, 60.0
"""How long a remote worker may take to reconnect before it counts as failed. The first value applies when its host
closed the connection, as after a crash, and the second after a network outage."""
REMOTE_RESTART_S = 300.0
"""How long the end of a job waits for the restart of a failed remote worker, whose whole host may be lost."""
_POLL_S = 0.1
_ACCEPT_RETRY_S = 0.5
_MAX_HANDSHAKES = 64
_TIMED_REQUESTS = ("elastic", "flush", "fetch", "peek", "leave")


@dataclass
class _Client:
    """Server-side state of a worker that is connected or may reconnect."""

    member: WorkerId
    model: tuple[int, int]  # (number of elements, model fingerprint)
    buffer: Tensor  # holds the weights of requests and responses
    channel: SocketChannel
    reconnect_by: float = math.inf  # infinite while the worker is connected
    proposal: Snapshot | None = None  # this worker's candidate for the initial central weights
    is_resumed: bool = False  # whether `proposal` comes from a checkpoint
    has_uploaded: bool = True  # False if the weights of `proposal` are still on the worker's host
    remote: RemoteWorker | None = None  # local proxy, if the worker runs on another host


class Server:
    """Serves the central weights until every worker has left.

    Args:
        directory: the job's shared-memory directory. A restarted server resumes from the state stored there.
        restarts: whether failed workers are restarted, in which case the server waits for them.
        report: called every few seconds and at exit, with the weights' version counter and the request statistics.
        start_s: timeout for all initial workers to join.
        folder: directory for on-disk snapshots, or None to disable them.
        listener: listening socket for remote workers.
        key: authentication key. Defaults to a random key, which local workers read from `directory`.
        local_ranks: the workers of the launcher on this host. By default, all.
    """

    def __init__(
        self,
        directory: ShmDirectory,
        restarts: bool = False,
        report: Callable[[int, dict[str, Any]], None] | None = None,
        start_s: float = START_TIMEOUT_S,
        folder: Path | None = None,
        listener: socket.socket | None = None,
        key: bytes = b"",
        local_ranks: Container[int] | None = None,
    ) -> None:
        self._local_ranks = range(directory.capacity) if local_ranks is None else local_ranks
        self._directory, self._restarts, self._log_metrics, self._snapshot_dir = directory, restarts, report, folder
        self._deadline = time.monotonic() + start_s
        self._members = JobMembers(directory)
        self._lock = threading.Condition()
        self._newest_load = LoadTag()
        self._clients: dict[int, _Client] = {}
        self._failed_ranks: dict[int, float] = {}  # with the monotonic time of the failure
        # Limit local and remote handshakes separately, so that network clients cannot lock out local workers.
        self._handshake_limits = {remote: threading.BoundedSemaphore(_MAX_HANDSHAKES) for remote in (False, True)}
        self._request_timings: list[tuple[str, int, float, float]] = []
        self._reported_at = time.monotonic()
        self._simulated_seconds: float | None = None  # simulated time of the last request
        self._shutting_down = self._accept_failing = False
        self._job_step = 0  # global step of the snapshot that the server resumed from
        self._snapshot_s, self._saved_at, self._saved = 0.0, time.monotonic(), (-1, True)
        self._copy_s = self._write_s = 0.0  # of the last snapshot; requests wait while it is copied
        self._snapshot_thread: threading.Thread | None = None
        self._central = CentralVariable.open(directory.tensors / protocol.WEIGHTS_FILE, directory.capacity)
        if self._central is not None:
            _log.warning("parameter server: restarted, continuing after %d updates", self._central.moves)
        self._key = key or secrets.token_bytes(32)
        write_atomically(
            directory.path / protocol.KEY_FILE, lambda temp_path: temp_path.write_bytes(self._key), flush=False
        )
        local_listener = protocol.listen(directory.path / protocol.SOCKET_FILE)
        self._listeners = [local_listener] if listener is None else [local_listener, listener]

    def end(self) -> None:
        """Shut down as soon as no worker is connected. Safe to call from a signal handler."""
        self._shutting_down = True

    def run(self, parent: int | None = None) -> None:
        """Serve until shutdown. `parent` is the descriptor of a pipe that closes when the parent process dies."""
        try:
            while not self._is_job_over():
                for ready in wait([*self._listeners, *([] if parent is None else [parent])], _POLL_S):
                    if isinstance(ready, socket.socket):
                        self._accept(ready)
                    else:
                        parent, self._shutting_down = None, True
                if time.monotonic() - self._reported_at >= METRICS_INTERVAL_S:
                    self._log_request_metrics()
                interval_s = save_interval_s(self._copy_s, self._write_s, self._snapshot_s)
                snapshot_due = self._snapshot_s > 0 and time.monotonic() - self._saved_at >= interval_s
                if snapshot_due and (self._snapshot_thread is None or not self._snapshot_thread.is_alive()):
                    # Save in a background thread, so that the server keeps accepting connections.
                    self._snapshot_thread = threading.Thread(
                        target=self._save_snapshot, name="gosgd-snapshot", daemon=True
                    )
                    self._snapshot_thread.start()
            with contextlib.suppress(FileNotFoundError):  # the shared-memory directory may have been removed
                (self._directory.path / protocol.FINISHED_FILE).touch(mode=0o600)
        finally:
            for listener in self._listeners:
                listener.close()
            self._log_request_metrics()
            if self._snapshot_thread is not None:
                self._snapshot_thread.join()
            self._save_snapshot()

    def _accept(self, listener: socket.socket) -> None:
        try:
            channel = SocketChannel(listener.accept()[0])
        except OSError as error:  # out of file descriptors; workers wait in the listen backlog
            if not self._accept_failing:
                _log.warning("parameter server: no worker can connect: %s", error)
            self._accept_failing = True
            time.sleep(_ACCEPT_RETRY_S)
            return
        self._accept_failing = False
        if self._handshake_limits[channel.remote].acquire(blocking=False):
            threading.Thread(target=self._serve_client, args=(channel,), name="gosgd-client", daemon=True).start()
        else:
            channel.close()

    def _log_request_metrics(self) -> None:
        """Pass the request rates, lock wait times and utilization since the last call to the metrics callback."""
        with self._lock:
            requests, self._request_timings = self._request_timings, []
            elapsed, self._reported_at = time.monotonic() - self._reported_at, time.monotonic()
            if self._log_metrics is None or self._central is None or not requests:
                return
            version = self._central.version
            num_workers = sum(not self._central.has_left[rank] for rank in self._clients)
        wait_s = {
            rank: [wait_s for _, request_rank, wait_s, _ in requests if request_rank == rank]
            for _, rank, _, _ in requests
        }
        metrics = {
            "per_second": {op: count / elapsed for op, count in sorted(Counter(op for op, *_ in requests).items())},
            "waiting_s": {str(rank): {"mean": sum(w) / len(w), "max": max(w)} for rank, w in sorted(wait_s.items())},
            "busy": sum(busy_s for *_, busy_s in requests) / elapsed,
            "version": version,
            "workers": num_workers,
        }
        if self._simulated_seconds is not None:
            metrics["simulated_seconds"] = self._simulated_seconds
        self._log_metrics(version, metrics)

    def _save_snapshot(self) -> None:
        """Write a snapshot to disk if the central weights' version has changed since the last snapshot."""
        self._saved_at = time.monotonic()
        with self._lock:
            if self._snapshot_dir is None or self._central is None:
                return
            unfinished = not all(self._central.has_left[rank] for rank in self._expected_ranks())
            if (self._central.version, unfinished) == self._saved:
                return
            job_step = self._members.total_steps(earlier=True) // self._directory.founders
            snapshot = self._central.snapshot()._replace(job_step=job_step, unfinished=int(unfinished))
        self._saved, copied_at = (snapshot.version, unfinished), time.monotonic()
        snapshots.write(self._snapshot_dir, snapshot)
        self._copy_s, self._write_s = copied_at - self._saved_at, time.monotonic() - copied_at

    # ---- membership

    def _is_job_over(self) -> bool:
        """Whether no worker is connected and none is expected."""
        with self._lock:
            for client in [client for client in self._clients.values() if time.monotonic() >= client.reconnect_by]:
                self._remove_client(client)
            return not self._clients and (self._shutting_down or all(map(self._gone, self._expected_ranks())))

    def _remove_client(self, client: _Client) -> None:
        rank = client.member.rank
        has_left = self._central is not None and self._central.has_left[rank] == 1
        if not has_left:
            self._failed_ranks[rank] = time.monotonic()
            _log.warning(
                "parameter server: worker %d has disconnected without leaving the job; the worker has failed or lost"
                " its network connection",
                rank,
            )
        if client.remote is not None:
            client.remote.leave(finished=has_left)
        del self._clients[rank]

    def _expected_ranks(self) -> set[int]:
        """Ranks of the workers that have connected or may still connect."""
        ranks = {*range(self._directory.founders), *self._failed_ranks}
        return {*(rank for rank in ranks if not self._directory.given_up(rank)), *self._clients}

    def _gone(self, rank: int) -> bool:
        """Return whether a worker has left (even without notifying the server), or has failed permanently."""
        if self._central is not None and self._central.has_left[rank] == 1:
            return True
        generation_count = self._members.generations()[rank]
        if (
            rank not in self._clients
            and generation_count
            and self._members.status_of(WorkerId(rank, generation_count - 1)).gone
        ):
            return True
        if rank not in self._failed_ranks:
            return False
        is_overdue = rank not in self._local_ranks and time.monotonic() - self._failed_ranks[rank] > REMOTE_RESTART_S
        return self._shutting_down or not self._restarts or is_overdue

    # ---- per-connection threads

    def _serve_client(self, channel: SocketChannel) -> None:
        try:
            handshake = channel.authenticate_worker(self._key)
        except EOFError, OSError, AuthenticationError, AssertionError:
            _log.warning(
                "parameter server: rejected a connection without the key of this job (authentication failed or timed"
                " out)"
            )
            channel.close()
            return
        finally:
            self._handshake_limits[channel.remote].release()
        grace_s = 0.0
        try:
            client = self._register_client(channel, handshake)
            while True:
                message = channel.receive(client.buffer)
                if response := self._answer(client, message):
                    if "digest" in message and not response.get("needs_weights"):
                        response["omits_weights"] = message["digest"] == digest(client.buffer)
                    has_weights = message["do"] in protocol.OPS_RETURNING_WEIGHTS and not response.get("omits_weights")
                    channel.send(response, client.buffer if has_weights else None)
        except EOFError, ConnectionError:
            grace_s = GRACE_S
        except OSError as error:
            grace_s = OUTAGE_GRACE_S
            _log.warning("parameter server: lost a connection: %s", error)
        except Exception as error:
            is_user_error = isinstance(error, UserError)
            _log.warning("parameter server: rejected a worker: %s", error, exc_info=not is_user_error)
            with contextlib.suppress(OSError):
                channel.send({"refused": str(error) or repr(error), "mistake": is_user_error})
        with self._lock:
            for client in self._clients.values():
                if client.channel is channel:
                    may_reconnect = channel.remote and not self._gone(client.member.rank)
                    client.reconnect_by = time.monotonic() + (grace_s if may_reconnect else 0.0)
            channel.close()
            self._lock.notify_all()

    def _register_client(self, channel: SocketChannel, handshake: dict[str, Any]) -> _Client:
        """Register a connection, and send the worker the id of its last applied request."""
        worker_id, model = WorkerId(*handshake["member"]), (handshake["dimension"], handshake["fingerprint"])
        rank = worker_id.rank
        with self._lock:
            self._validate_worker(worker_id, model)
            while (client := self._clients.get(rank)) is not None and client.reconnect_by == math.inf:
                client.channel.shut_down()  # the old connection's thread first finishes its current request
                self._lock.wait()
            if client is not None and client.member != worker_id:
                self._remove_client(client)
                client = None
            if client is None:
                path, dtype = (
                    self._directory.tensors / protocol.buffer_file_name(rank),
                    getattr(torch, handshake["dtype"]),
                )
                client = _Client(worker_id, model, map_vector(path, model[0], dtype), channel)
                if channel.remote:
                    client.remote = RemoteWorker(self._directory, rank, client.buffer, model[1])
            client.channel, client.reconnect_by, self._clients[rank] = channel, math.inf, client
            self._failed_ranks.pop(rank, None)
            self._snapshot_s = handshake["snapshot_s"]
            request, op_number = (0, 0) if self._central is None else self._central.last(rank)
            version = 0 if self._central is None else self._central.version
        was_applied = 0 < request == handshake["request"]  # if so, only the response was lost, and is sent again
        channel.send(
            {"request": request, "number": op_number, "version": version, "time": time.monotonic()},
            client.buffer if was_applied else None,
        )
        return client

    def _validate_worker(self, worker_id: WorkerId, model: tuple[int, int]) -> None:
        """Raise `UserError` if a worker has an invalid rank or a different model, or has been replaced."""
        rank, old_client = worker_id.rank, self._clients.get(worker_id.rank)
        if not 0 <= rank < self._directory.capacity:
            raise UserError(
                f"got a connection from worker {rank}, expected a rank from 0 to {self._directory.capacity - 1}"
            )
        if old_client is not None and worker_id < old_client.member:
            raise UserError(
                f"rejected a stale connection: process {worker_id.generation} of worker {rank} has been replaced by"
                f" process {old_client.member.generation} after a restart"
            )
        other_models = [client.model for client in self._clients.values() if client is not old_client]
        if any(other != model for other in (other_models if self._central is None else [self._central.model])):
            raise UserError(
                f"got a different model on worker {rank}, expected the same model on every worker (names, shapes,"
                " dtype, frozen values)"
            )

    def _answer(self, client: _Client, message: dict[str, Any]) -> dict[str, Any]:
        """Handle a request and return the response, which is empty for one-way requests."""
        arrival_time, op, rank = time.monotonic(), message["do"], client.member.rank
        if client.remote is not None and message.get("totals"):
            write_shm_text(self._directory.totals_file(rank), message["totals"])
        if op == "publish" and client.remote is not None:  # outside the lock, so that this copy blocks no update
            client.remote.update(message["steps"], message["finished"])
            if "sample_of" in message:  # the other weights are unknown
                sample = client.buffer[: message["elements"]].clone()
                client.buffer.fill_(math.nan)[sample_indices(message["sample_of"])] = sample
            client.remote.publish(client.buffer, message["step"], message["job_step"], message["sent_bytes"])
            return {}
        with self._lock:
            start_time = time.monotonic()
            if op == "join":
                self._wait_for_initial_workers(client, message)
                if self._central is None:
                    return {"version": 0, "needs_weights": True, "omits_weights": True}
            elif client.remote is not None:
                client.remote.update(message["steps"], message["finished"])
            response = self._execute_request(client, op, message)
            if response and self._newest_load.number:
                response["load"] = self._newest_load
            if op in _TIMED_REQUESTS:
                self._request_timings.append((op, rank, start_time - arrival_time, time.monotonic() - start_time))
                self._simulated_seconds = message.get("simulated_seconds")
            if client.remote is not None and response:
                response["others"] = self._step_counters(
                    worker_id for worker_id in self._members.all_members() if worker_id.rank != rank
                )
                response["phase"] = self._members.phase()
        return response

    def _find_stale_part(self, load: LoadTag) -> slice:
        """Return the part of the weights that a peer has loaded, as in a roll-back, and this worker not yet."""
        self._newest_load = newest = max(self._newest_load, load)
        if load.number == newest.number:
            return slice(0)
        return slice(newest.start, newest.stop) if load.number == newest.number - 1 else slice(None)

    def _execute_request(self, client: _Client, op: str, message: dict[str, Any]) -> dict[str, Any]:
        rank, buffer, variable = client.member.rank, client.buffer, self._central
        assert variable is not None, f"got {op!r} before 'join'"
        op_number, response = 0, dict[str, Any]()
        match op:
            case "join":
                variable.has_left[rank] = 0
                buffer.copy_(variable.vector)
                worker_id = client.member if client.remote is None else client.remote.me
                response["job_step"] = self._job_step
                response["before"] = self._step_counters(
                    WorkerId(rank, generation) for generation in range(worker_id.generation)
                )
            case "elastic":
                stale = self._find_stale_part(LoadTag(*message["load"]))
                buffer[stale] = variable.vector[stale]  # so that neither side moves
                op_number = variable.elastic(buffer, message["alpha"], rank, message["request"])
            case "flush":
                op_number = variable.flush(buffer, message["share"], rank, message["request"], message["server_lr"])
            case "fetch":
                op_number = variable.fetch(buffer, rank, message["request"])
            case "peek":
                buffer.copy_(variable.vector)
            case "leave":
                response["last"] = all(map(self._gone, self._expected_ranks() - {rank}))
                if not (response["last"] or message["only_last"]):  # the last worker may still fetch the weights
                    variable.has_left[rank] = 1
            case "status":
                pass
            case "bye":
                variable.has_left[rank] = 1
                return {}
            case _:
                raise UserError(
                    f"the parameter server got the unknown request {op!r}; use the same gosgd version on all hosts"
                )
        return response | {"number": op_number, "version": variable.version}

    def _step_counters(self, worker_ids: Iterable[WorkerId]) -> list[int]:
        """Return [highest current step, total local steps in this job, total steps before the job was resumed]."""
        statuses = [self._members.status_of(worker_id) for worker_id in worker_ids]
        step = max((status.step for status in statuses), default=0)
        local_steps = sum(status.process_steps for status in statuses)
        resumed_steps = max((status.earlier_steps for status in statuses), default=0)
        return [step, local_steps, resumed_steps]

    def _wait_for_initial_workers(self, client: _Client, message: dict[str, Any]) -> None:
        """Wait for all initial workers or a timeout, then adopt the newest weights from any worker or disk snapshot.

        Return without central weights if this worker has the newest ones, and must upload them first.
        """
        client.is_resumed = message.get("is_resumed", False)
        client.has_uploaded = not message.get("omits_weights")
        client.proposal = Snapshot(client.buffer, message["parameters"], message["version"], client.model[1])
        while self._central is None:
            proposals = {rank: other.proposal for rank, other in self._clients.items() if other.proposal is not None}
            missing_ranks = self._expected_ranks() - {*self._failed_ranks, *proposals}
            if client.channel.poll():
                raise EOFError("the worker has disconnected")
            if missing_ranks and time.monotonic() < self._deadline:
                self._lock.wait(_POLL_S)
                continue
            if missing_ranks - {*self._clients}:
                _log.warning(
                    "parameter server: starting without workers %s, which have not started", sorted(missing_ranks)
                )
                # Connected workers do not count as failed, because they may still be uploading their weights.
                self._failed_ranks |= dict.fromkeys(missing_ranks - {*self._clients}, time.monotonic())
            rank = max(proposals, key=lambda rank: (proposals[rank].version, self._clients[rank].is_resumed, -rank))
            snapshot = proposals[rank]
            source = f"worker {rank}'s vector"
            needs_upload = not self._clients[rank].has_uploaded
            if needs_upload and self._clients[rank] is not client:  # that worker's thread decides
                self._lock.wait(_POLL_S)
                continue
            saved_snapshot = (
                None if self._snapshot_dir is None else snapshots.load_newest(self._snapshot_dir, *client.model)
            )
            if saved_snapshot is not None and saved_snapshot.version > snapshot.version:
                snapshot, source, self._job_step = saved_snapshot, "the newest snapshot", saved_snapshot.job_step
            elif needs_upload:
                return
            path = self._directory.tensors / protocol.WEIGHTS_FILE
            self._central = CentralVariable.create(path, snapshot, self._directory.capacity)
            _log.info("parameter server: starting with %s, version %d", source, snapshot.version)
            self._lock.notify_all()
