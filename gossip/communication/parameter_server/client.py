"""Worker-side client of the parameter server."""

import contextlib
import logging
import math
import socket
import time
from collections.abc import Callable
from typing import Any

from torch import Tensor
from torch.distributed import DistError

from gosgd.gossip.communication.deadline import Cancelled
from gosgd.gossip.communication.membership.mailboxes import LoadTag
from gosgd.gossip.communication.membership.member import JobPhase
from gosgd.gossip.communication.parameter_server import server_protocol as protocol
from gosgd.gossip.communication.parameter_server.background_request import BackgroundRequest
from gosgd.gossip.communication.parameter_server.central_variable import CentralVariable, map_vector
from gosgd.gossip.communication.parameter_server.server_protocol import ServerLostError, SocketChannel
from gosgd.gossip.communication.recorder import SERVER
from gosgd.gossip.communication.store.rendezvous import RENDEZVOUS_TIMEOUT_S, Hosts
from gosgd.gossip.communication.transports.base import Transport
from gosgd.gossip.communication.transports.transfer_progress import show_progress
from gosgd.gossip.weights.tensor_pieces import digest
from gosgd.gossip.weights.weight_sample import sample_indices
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")
_POLL_S = 0.1
_RETRY_DELAY_S = 0.01
_LOG_INTERVAL_S = 5.0
_CONNECT_TIMEOUT_S = 2.0
_LOOKUP_TIMEOUT_S = 10.0
_SERVER_BYTES_PER_S = 4e8  # assumed server throughput; a stopping worker waits longer for a larger response
_TRANSFER_OPS = ("elastic", "flush", "fetch", "peek", "publish")
_OBSERVING_OPS = ("peek", "status")
"""Requests for evaluations and checkpoints, which must affect neither training nor its metrics."""
_GENERATION_SHIFT = 40  # request ids start at restart count << 40, so they stay unique across restarts


class LocalAddress:
    """Address of a server on this host. `is_alive` returns whether the server is running or will be restarted."""

    grace_s = 0.5  # how long a worker that was asked to stop still waits for the server's response

    def __init__(self, transport: Transport, is_alive: Callable[[], bool] = lambda: True) -> None:
        self._shm_path, self._is_server_alive = transport.directory.path, is_alive

    def connect(self) -> tuple[socket.socket, bytes]:
        """Make one connection attempt, and return the socket and the job's authentication key.

        Raises:
            OSError: the server is currently down.
            ServerLostError: the server will not be restarted.
        """
        if (self._shm_path / protocol.FINISHED_FILE).exists():
            raise ServerLostError("all workers have left the job: there is nothing left to join")
        if not self._is_server_alive() or not self._shm_path.exists():
            raise ServerLostError("the parameter server has exited and will not be restarted")
        sock = socket.socket(socket.AF_UNIX)
        try:
            sock.connect(str(self._shm_path / protocol.SOCKET_FILE))
            return sock, (self._shm_path / protocol.KEY_FILE).read_bytes()
        except OSError:
            sock.close()
            raise


class RemoteAddress:
    """Like `LocalAddress`, but for a remote server whose address is published in the rendezvous store."""

    grace_s = 5.0

    def __init__(self, hosts: Hosts) -> None:
        self._hosts = hosts
        self._address: tuple[str, int] | None = None
        self._failing_since: float | None = None

    def connect(self) -> tuple[socket.socket, bytes]:
        try:
            if self._address is None:
                self._address = self._look_up_address()
            sock = socket.create_connection(self._address, _CONNECT_TIMEOUT_S)
        except OSError as error:
            self._failing_since = self._failing_since or time.monotonic()
            if time.monotonic() - self._failing_since > RENDEZVOUS_TIMEOUT_S:
                raise ServerLostError(
                    f"the parameter server could not be reached for {RENDEZVOUS_TIMEOUT_S:.0f} s: its host has gone,"
                    " or the network connection is cut; resume the job from its checkpoints"
                ) from None
            if isinstance(error, ConnectionRefusedError):  # the host is up, but a restarted server may use a new port
                self._address = None
            raise
        self._failing_since = None
        return sock, self._hosts.key

    def _look_up_address(self) -> tuple[str, int]:
        try:
            if not self._hosts.has(protocol.ADDRESS_KEY):
                raise ConnectionRefusedError("worker 0 has not started the server yet")
            address, port = self._hosts.get(protocol.ADDRESS_KEY, _LOOKUP_TIMEOUT_S)
        except (DistError, TimeoutError, RuntimeError) as error:
            raise ServerLostError(
                "the parameter server is lost and will not be restarted: worker 0 and torchrun's rendezvous store are"
                f" unreachable ({' '.join(str(error).split())[:120]})"
            ) from None
        return str(address), int(port)


class _InterruptibleWait:
    """Tracks an interruptible wait, and periodically logs what the worker is waiting for.

    Args:
        description: what the worker is waiting for, for the log.
        interrupted: returns whether the worker should stop waiting.
        grace_s: how long to keep waiting after an interruption.
    """

    def __init__(
        self, warn: Callable[..., None], description: str, interrupted: Callable[[], bool], grace_s: float = 0.0
    ) -> None:
        self._warn, self._description, self._interrupted, self._grace_s = warn, description, interrupted, grace_s
        self._start_time = self._logged_at = time.monotonic()
        self._deadline = math.inf

    def check(self) -> None:
        """Call this on every poll. Raises `Cancelled` once the grace period after an interruption expires."""
        now = time.monotonic()
        if now - self._logged_at >= _LOG_INTERVAL_S:
            self._logged_at = now
            self._warn("has waited %.0f s for %s", now - self._start_time, self._description)
        if self._interrupted():
            self._deadline = min(self._deadline, now + self._grace_s)
            if now >= self._deadline:
                raise Cancelled


class CentralClient:
    """A worker's connection to the parameter server, which holds the central weights.

    If the connection is lost, a request waits for the server to come back and is resent if necessary. Each weight
    update is applied exactly once.

    Args:
        parameters: number of leading vector elements that are parameters rather than buffers.
        patient: whether to wait for a server restart. If False, losing the server raises an error.
        snapshot_s: minimum seconds between the server's snapshots.

    Attributes:
        buffer: flat tensor that holds the weights or weight difference from the last response.
        version: number of updates and fetches that the server had handled at the last response.
        before: counters that `join` restores after a worker restart: (this rank's last step, its steps in this job,
            total steps of all workers before the job was resumed).
        is_resumed: set this before `join`, so that the server prefers these weights to fresh ones of equal version.
        job_step: set by `join` to the global step of the snapshot that the server resumed from, if any.
        load_tag: the newest load of weights on this worker. `elastic` skips the tensors of any that it has yet to make.
        newest_load: the newest load on any worker, as of the last exchange.
        requests, waited_s: number of requests that belong to training, and their total duration.
        exchanged_version: `version` as of the last of those requests.
    """

    def __init__(
        self,
        transport: Transport,
        parameters: int,
        address: LocalAddress | RemoteAddress,
        patient: bool = False,
        snapshot_s: float = 0.0,
    ) -> None:
        self._transport = transport
        self._num_parameters = parameters
        self._address = address
        self._wait_for_restart = patient
        self._snapshot_interval_s = snapshot_s
        self._rank = transport.me.rank
        self._channel: SocketChannel | None = None
        self._interrupted: Callable[[], bool] = lambda: False
        self._request_cancelled = False
        self._is_leaving = False
        self._request_id = transport.me.generation << _GENERATION_SHIFT
        self._peer_steps = (0, 0, 0)
        self.before = (0, 0, 0)  # step counters from before this worker was restarted; set by `join`
        path = transport.directory.tensors / protocol.buffer_file_name(self._rank)
        self.buffer = map_vector(path, transport.spec.dimension, transport.spec.dtype)
        self.is_resumed = False
        self.load_tag = self.newest_load = LoadTag()
        self.version = self.exchanged_version = 0
        self.requests = 0
        self.job_step = 0
        self.waited_s = 0.0
        self._background_flush: BackgroundRequest | None = None

    def join(self, vector: Tensor, version: int, interrupted: Callable[[], bool] = lambda: False) -> bool:
        """Join the job and fetch the central weights into `buffer`. Returns False if interrupted.

        Args:
            vector: flat weights with which to initialize the server, unless weights with a higher `version` exist.
            version: the server's update counter when `vector` was checkpointed, or 0 for freshly initialized weights.
            interrupted: polled whenever this worker waits. Returning True cancels the wait.
        """
        self._interrupted = interrupted
        fields = {"version": version, "parameters": self._num_parameters, "is_resumed": self.is_resumed}
        if isinstance(self._address, RemoteAddress):
            response = self._join_by_digest(vector, fields)
        else:
            response = self._call_server("join", vector, **fields)
        if response is not None:
            self.before, self.job_step = response["before"], response["job_step"]
            self.requests, self.waited_s = 0, 0.0  # reset, so that the start-up wait is not counted as latency
        return response is not None

    def _join_by_digest(self, vector: Tensor, fields: dict[str, int]) -> dict[str, Any] | None:
        """Join without an upload unless the server needs `vector`, and without a download if it has equal weights."""
        fields = fields | {"digest": digest(vector)}
        with show_progress("the initial weights", vector.nbytes):
            response = self._call_server("join", None, **fields, omits_weights=True)
            if response is not None and response.get("needs_weights"):
                response = self._call_server("join", vector, **fields)
        if response is not None and response.get("omits_weights"):
            self.buffer.copy_(vector)
        return response

    def elastic(self, vector: Tensor, alpha: float) -> int | None:
        """Request an EASGD update: buffer = vector - center; center += alpha * buffer.

        Returns the server's count of updates and fetches, or None if the worker was interrupted before the response.
        """
        return self._move("elastic", vector, alpha=alpha, load=self.load_tag)

    def flush(self, vector: Tensor, share: float, server_lr: float = 1.0) -> int | None:
        """Push a Downpour update. Returns the server's count of updates and fetches, or None if interrupted."""
        return self._move("flush", vector, share=share, server_lr=server_lr)

    def start_flush(
        self,
        share: float,
        server_lr: float,
        wait_for_buffer: Callable[[], None],
        on_applied: Callable[[], None],
        on_cancelled: Callable[[], None],
    ) -> None:
        """Push the update in `buffer` in the background. Call `finish_flush` before you fill the buffer.

        Args:
            wait_for_buffer, on_applied: called in the background, before the request and after its response.
            on_cancelled: called by `finish_flush` if the server has not answered. The buffer still holds the update.
        """

        def request(gives_up: Callable[[], bool]) -> bool:
            wait_for_buffer()
            response = self._request("flush", self.buffer, {"share": share, "server_lr": server_lr}, gives_up)
            if response is not None:
                on_applied()
            return response is not None

        def on_end(was_applied: bool) -> None:
            if was_applied:
                self._transport.clock.recorder.send(SERVER, self.buffer.nbytes)
            else:
                on_cancelled()

        self._background_flush = BackgroundRequest(request, on_end)

    def finish_flush(self, wait: bool = True) -> None:
        """Complete a background push, as every request does first. Without `wait`, leave it if it is under way."""
        if (flush := self._background_flush) is not None and (wait or flush.has_ended):
            flush.wait(self._interrupted)
            self._background_flush = None
            flush.finish()

    def fetch(self) -> int | None:
        """Pull the server's weights into `buffer`. Returns its count of updates and fetches, or None if interrupted."""
        return self._move("fetch")

    def peek(self) -> Tensor | None:
        """Return the server's current flat weights. Unlike `fetch`, this does not increment its version counter.

        If interrupted, read the server's shared-memory file directly, or return None if it is not on this host.
        """
        if self._call_server("peek") is None:
            path = self._transport.directory.tensors / protocol.WEIGHTS_FILE
            if (variable := CentralVariable.open(path, self._transport.capacity)) is None:
                return None
            # Avoid the shared buffer, because the server may still execute the abandoned request and overwrite it.
            self.buffer, self.version = variable.vector.clone(), variable.version
        return self.buffer

    def leave(self, only_last: bool = False) -> bool:
        """Leave the job, and stop updating the central weights.

        Args:
            only_last: leave only if no other worker is still in the job.

        Returns:
            Whether this is the last worker. The last worker may keep fetching until it calls `close`.
        """
        self._is_leaving = not only_last
        response = self._call_server("leave", only_last=only_last)
        return response is not None and bool(response["last"])

    def close(self) -> None:
        """Close the connection. The server treats this as a worker failure unless `leave` was called first."""
        if (flush := self._background_flush) is not None:  # the worker leaves after an error
            self._wait_for_restart, self._background_flush = False, None
            if (channel := self._channel) is not None:
                channel.shut_down()
            flush.wait(lambda: True)
        if self._channel is not None and self._is_leaving:
            with contextlib.suppress(OSError):
                self._send({"do": "bye", "request": self._request_id})
        self._disconnect()

    def publish(self, vector: Tensor, step: int, job_step: int = 0, as_sample: bool = False) -> None:
        """Send the weights to the server's host for evaluation. This is best-effort and awaits no response."""
        self.finish_flush()
        if self._channel is None:
            return
        message = {"do": "publish", "step": step, "job_step": job_step, "sent_bytes": self._transport.status.sent_bytes}
        if as_sample:
            vector = vector[sample_indices(self._num_parameters).to(vector.device)]
            message |= {"sample_of": self._num_parameters, "elements": len(vector)}
        try:
            with contextlib.suppress(OSError):  # the next request will detect the lost connection
                self._send(message, self.buffer[: len(vector)].copy_(vector))
        except Cancelled:
            self._cancel_request("publish", self._interrupted)

    def refresh(self) -> None:
        """Update `version` and the other workers' steps, without a transfer of weights."""
        self._call_server("status")

    def total_steps(self, earlier: bool) -> int:
        """Return all workers' local steps as of the last request. `earlier` includes the steps before a resume."""
        _, local_steps, resumed_steps = self._step_counters()
        _, peer_steps, peer_resumed_steps = self._peer_steps
        return local_steps + peer_steps + (max(resumed_steps, peer_resumed_steps) if earlier else 0)

    def _step_counters(self) -> tuple[int, int, int]:
        """Return (current step, this rank's local steps across restarts, total steps before the job was resumed)."""
        status = self._transport.status
        _, previous_steps, resumed_steps = self.before
        return status.step, status.process_steps + previous_steps, max(status.earlier_steps, resumed_steps)

    # ---- requests

    def _is_out_of_time(self) -> bool:
        return isinstance(self._address, RemoteAddress) and self._transport.deadline.has_passed

    def _cancel_request(self, op: str, interrupted: Callable[[], bool]) -> dict[str, Any] | None:
        """Drop the connection. Return a response if the request was a push, and has arrived after all.

        If the link was only too slow, connect again, so that this worker can still leave the job.
        """
        if self._channel is not None:
            self._channel.discard_unsent()
        self._disconnect()
        if op in _TRANSFER_OPS and self._is_out_of_time():
            self._request_id += 1  # or the server would repeat its response
            with contextlib.suppress(Cancelled, ServerLostError):
                last_applied = self._connect(interrupted, grace_s=_CONNECT_TIMEOUT_S)
                return last_applied if op == "flush" and last_applied["request"] == self._request_id - 1 else None
            self._disconnect()
        self._request_cancelled = True
        return None

    def _move(self, op: str, vector: Tensor | None = None, **fields: object) -> int | None:
        clock = self._transport.clock
        request_bytes = 0 if vector is None else vector.nbytes
        response_bytes = self.buffer.nbytes if op in protocol.OPS_RETURNING_WEIGHTS else 0
        clock.send_to_server(request_bytes)
        response = self._call_server(op, vector, **fields)
        clock.receive_from_server(response_bytes)
        if response is not None:
            clock.recorder.send(SERVER, request_bytes + response_bytes)
        return None if response is None else int(response["number"])

    def _call_server(self, op: str, vector: Tensor | None = None, **fields: object) -> dict[str, Any] | None:
        """Send a request and return the response, or None if this or an earlier request was interrupted."""
        self.finish_flush()
        return self._request(op, vector, fields, self._interrupted)

    def _request(
        self, op: str, vector: Tensor | None, fields: dict[str, object], interrupted: Callable[[], bool]
    ) -> dict[str, Any] | None:
        if self._request_cancelled or (op in _TRANSFER_OPS and self._is_out_of_time()):
            return None
        start_time = time.monotonic()
        self._request_id += 1
        try:
            response = self._answer({"do": op, "request": self._request_id, **fields}, vector, interrupted)
        except Cancelled:
            if (last_applied := self._cancel_request(op, interrupted)) is None:
                return None
            response = last_applied
        except BaseException:
            self._disconnect()
            raise
        self.version = response["version"]
        self._peer_steps = response.get("others", self._peer_steps)
        if response.get("phase") == JobPhase.STOPPING:  # a worker on another host has triggered early stopping
            self._transport.status.set_job_phase(JobPhase.STOPPING)
        if op not in _OBSERVING_OPS:
            self.newest_load = LoadTag(*response.get("load", self.newest_load))
            self.requests += 1
            self.waited_s += time.monotonic() - start_time
            self.exchanged_version = self.version
        return response

    def _answer(
        self, message: dict[str, Any], vector: Tensor | None, interrupted: Callable[[], bool]
    ) -> dict[str, Any]:
        """Send a request and wait for the response, reconnecting and resending if the connection is lost."""
        op, disconnected_at = message["do"], 0.0
        description = f"the server to answer a {op!r} request"
        grace_s = self._address.grace_s + self.buffer.nbytes / _SERVER_BYTES_PER_S
        gives_up = interrupted
        if op == "join":
            description, grace_s = "the other workers to start", 0.0
        elif self._transport.deadline.has_checkpoints and isinstance(self._address, RemoteAddress):
            gives_up, grace_s = self._is_out_of_time, 0.0 if op in _TRANSFER_OPS else _CONNECT_TIMEOUT_S
        while True:
            try:
                if self._channel is None:
                    last_response = self._connect(interrupted)
                    was_applied = last_response["request"] == self._request_id
                    if disconnected_at:
                        outcome = "had been carried out" if was_applied else "is sent again"
                        waited_s = time.monotonic() - disconnected_at
                        self._warn("reconnected after %.1f s; the %r request %s", waited_s, op, outcome)
                    if was_applied:
                        return last_response
                if vector is not None:
                    self.buffer.copy_(vector)
                self._send(message, None if vector is None else self.buffer)
                return self._receive(_InterruptibleWait(self._warn, description, gives_up, grace_s))
            except EOFError, OSError:
                self._disconnect()
            if not self._wait_for_restart:
                raise ServerLostError(
                    f"worker {self._rank} lost the parameter server during a {op!r} request: the job cannot continue;"
                    " resume it from its checkpoints"
                )
            disconnected_at = disconnected_at or time.monotonic()
            self._warn("lost the connection to the parameter server during a %r request; reconnecting", op)

    def _connect(self, interrupted: Callable[[], bool], grace_s: float = 0.0) -> dict[str, Any]:
        """Wait for the server and connect. Returns the server's record of this worker's last applied request."""
        transport, wait = self._transport, _InterruptibleWait(self._warn, "the server", interrupted, grace_s)
        handshake = {
            "member": transport.me,
            "dimension": transport.spec.dimension,
            "dtype": str(transport.spec.dtype).removeprefix("torch."),
            "fingerprint": transport.spec.fingerprint,
            "request": self._request_id,
            "snapshot_s": self._snapshot_interval_s,
        }
        while True:
            wait.check()
            with contextlib.suppress(EOFError, OSError):
                sock, key = self._address.connect()
                self._channel = SocketChannel(sock, transport.deadline, self._show_life)
                while not self._channel.poll(_POLL_S):  # the server process may be suspended
                    wait.check()
                self._channel.authenticate(key, handshake)
                response = self._receive(wait)
                self._transport.server_clock_offset_s = response["time"] - time.monotonic()
                return response
            self._disconnect()
            time.sleep(_RETRY_DELAY_S)

    def _show_life(self) -> None:
        """Tell the launcher that this worker waits for a slow link or for the server, and is not blocked itself."""
        if isinstance(self._address, RemoteAddress):
            self._transport.status.advance_heartbeat()

    def _warn(self, text: str, *values: object) -> None:
        _log.warning(f"worker %d: {text}", self._rank, *values)

    def _send(self, message: dict[str, Any], vector: Tensor | None = None) -> None:
        assert self._channel is not None
        stop_reason = self._transport.status.finish
        if message["do"] == "leave":
            message = message | {"totals": self._transport.totals}
        if self._transport.clock.simulated:
            message = message | {"simulated_seconds": self._transport.clock.now()}
        self._channel.send(message | {"steps": self._step_counters(), "finished": stop_reason}, vector)

    def _receive(self, wait: _InterruptibleWait) -> dict[str, Any]:
        assert self._channel is not None
        while not self._channel.poll(_POLL_S):
            wait.check()
            self._show_life()
        response = self._channel.receive(self.buffer)
        if "refused" in response:
            raise (UserError if response["mistake"] else RuntimeError)(response["refused"])
        return response

    def _disconnect(self) -> None:
        if self._channel is not None:
            self._channel.shut_down()  # close() is not enough, because forked DataLoader workers also hold the socket
            self._channel.close()
        self._channel = None
