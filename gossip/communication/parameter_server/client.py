"""Client of the server that keeps the central variable."""

from __future__ import annotations

import contextlib
import logging
import math
import socket
import time
from collections.abc import Callable
from typing import Any

from torch import Tensor
from torch.distributed import DistError

from gosgd.gossip.communication.membership.member import JobPhase
from gosgd.gossip.communication.parameter_server import server_protocol as protocol
from gosgd.gossip.communication.parameter_server.central_variable import CentralVariable, map_vector
from gosgd.gossip.communication.parameter_server.server_protocol import ServerLostError, SocketChannel
from gosgd.gossip.communication.store.rendezvous import PATIENCE_S, Hosts
from gosgd.gossip.communication.transports.base import Transport
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")
_POLL_S = 0.1
_PAUSE_S = 0.01
_REPEAT_S = 5.0
_CONNECT_S = 2.0
_LOOK_UP_S = 10.0
_BYTES_PER_S = 4e8  # at which an interrupted worker expects the server to handle its vector, after those of others
_PROCESS = 40  # bits of a request's number below the number of the process that sends it


class LocalAddress:
    """Address of a server on this host.

    Args:
        alive: returns whether a server runs or will be started.

    Attributes:
        grace_s: time that an interrupted worker still waits for an answer.
    """

    grace_s = 0.5

    def __init__(self, transport: Transport, alive: Callable[[], bool] = lambda: True) -> None:
        self._job, self._alive = transport.directory.path, alive

    def connect(self) -> tuple[socket.socket, bytes]:
        """Connect once; returns the socket and the key of the job.

        Raises:
            OSError: there is no server now.
            ServerLostError: none will start again.
        """
        if (self._job / protocol.FINISHED).exists():
            raise ServerLostError("all workers have left the job: there is nothing left to join")
        if not self._alive() or not self._job.exists():
            raise ServerLostError("the parameter server has exited and will not be restarted")
        connected = socket.socket(socket.AF_UNIX)
        try:
            connected.connect(str(self._job / protocol.SOCKET))
            return connected, (self._job / protocol.KEY).read_bytes()
        except OSError:
            connected.close()
            raise


class RemoteAddress:
    """Address of a server on another host, as worker 0 has written it to torchrun's store.

    Attributes:
        grace_s: time that an interrupted worker still waits for an answer.
    """

    grace_s = 5.0

    def __init__(self, hosts: Hosts) -> None:
        self._hosts = hosts
        self._address: tuple[str, int] | None = None
        self._failing: float | None = None

    def connect(self) -> tuple[socket.socket, bytes]:
        """See `LocalAddress.connect`."""
        if self._address is None:
            self._address = self._look_up()
        try:
            connected = socket.create_connection(self._address, _CONNECT_S)
        except OSError as error:
            self._failing = self._failing or time.monotonic()
            if time.monotonic() - self._failing > PATIENCE_S:
                raise ServerLostError(
                    f"the parameter server could not be reached for {PATIENCE_S:.0f} s: its host has gone, or the"
                    " network connection is cut; resume the job from its checkpoints"
                ) from None
            if isinstance(error, ConnectionRefusedError):  # the host is up: a new server may have another port
                self._address = None
            raise
        self._failing = None
        return connected, self._hosts.key

    def _look_up(self) -> tuple[str, int]:
        try:
            if not self._hosts.has(protocol.ADDRESS):
                raise ConnectionRefusedError("worker 0 has not started the server yet")
            address, port = self._hosts.get(protocol.ADDRESS, _LOOK_UP_S)
        except (DistError, TimeoutError, RuntimeError) as error:
            raise ServerLostError(
                "the parameter server is lost and will not be restarted: worker 0 and torchrun's rendezvous store are"
                f" unreachable ({' '.join(str(error).split())[:120]})"
            ) from None
        return str(address), int(port)


class _InterruptedError(Exception):
    """The worker was interrupted during a wait."""


class _Wait:
    """Time limit of a wait; logs every few seconds what the worker waits for.

    Args:
        warn: logs a message of the worker.
        awaited: description of the awaited event.
        interrupted: returns whether the worker shall stop waiting.
        grace_s: time that it still waits after an interruption.
    """

    def __init__(
        self, warn: Callable[..., None], awaited: str, interrupted: Callable[[], bool], grace_s: float = 0.0
    ) -> None:
        self._warn, self._awaited, self._interrupted, self._grace_s = warn, awaited, interrupted, grace_s
        self._began = self._logged = time.monotonic()
        self._deadline = math.inf

    def check(self) -> None:
        """Called repeatedly during the wait.

        Raises:
            _InterruptedError: the worker was interrupted.
        """
        now = time.monotonic()
        if now - self._logged >= _REPEAT_S:
            self._logged = now
            self._warn("has waited %.0f s for %s", now - self._began, self._awaited)
        if self._interrupted():
            self._deadline = min(self._deadline, now + self._grace_s)
            if now >= self._deadline:
                raise _InterruptedError


class CentralClient:
    """A worker's access to the central variable w~.

    If the connection is lost, requests wait for the server or for its successor, and are repeated if necessary. Each
    move is made exactly once.

    Args:
        parameters: number of elements of a vector that are parameters.
        patient: whether to wait for another server; otherwise the loss of the server is an error.
        snapshot_s: seconds between the server's snapshots.

    Attributes:
        buffer: [D], the vector that the last answer brought.
        version: of w~ at the last request.
        before: step count of earlier processes of this worker, their local steps in this job, and the steps of all
            workers in the job that this one continues; known after `join`.
        job_step: position of the job at the snapshot that w~ started with, if any; known after `join`.
        requests: number of requests, which took `waited_s` seconds.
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
        self._parameters = parameters
        self._address = address
        self._patient = patient
        self._snapshot_s = snapshot_s
        self._rank = transport.me.rank
        self._channel: SocketChannel | None = None
        self._interrupted: Callable[[], bool] = lambda: False
        self._gave_up = False
        self._leaving = False
        self._request = transport.me.generation << _PROCESS
        self._others = (0, 0, 0)
        self.before = (0, 0, 0)
        path = transport.directory.tensors / protocol.buffer(self._rank)
        self.buffer = map_vector(path, transport.spec.dimension, transport.spec.dtype)
        self.version = 0
        self.requests = 0
        self.job_step = 0
        self.waited_s = 0.0

    def join(self, vector: Tensor, version: int, interrupted: Callable[[], bool] = lambda: False) -> bool:
        """Join the job; then the buffer holds w~.

        Args:
            vector: [D], what w~ starts with if no worker offers a newer version.
            version: of `vector` in an earlier run; 0 for initial weights.
            interrupted: called whenever this worker waits; the wait ends when it returns True.

        Returns:
            False if it was interrupted.
        """
        self._interrupted = interrupted
        answer = self._ask("join", vector, version=version, parameters=self._parameters)
        if answer is not None:
            self.before, self.job_step = answer["before"], answer["job_step"]
            self.requests, self.waited_s = 0, 0.0  # it has waited for other workers, not for the server
        return answer is not None

    def elastic(self, vector: Tensor, alpha: float) -> int | None:
        """d = vector - w~; w~ <- w~ + alpha d; buffer <- d.

        Returns:
            The number of the move, from 1; None if the worker was interrupted and no move was made.
        """
        return self._move("elastic", vector, alpha=alpha)

    def flush(self, vector: Tensor, share: float) -> int | None:
        """w~ <- w~ + vector for parameters, w~ <- (1 - share) w~ + share vector for buffers; returns as `elastic`."""
        return self._move("flush", vector, share=share)

    def fetch(self) -> int | None:
        """buffer <- w~; returns as `elastic`."""
        return self._move("fetch")

    def peek(self) -> Tensor | None:
        """w~ [D] now; counts as no move.

        An interrupted worker reads the file that a server of this host has left; None if there is no such file.
        """
        if self._ask("peek") is None:
            path = self._transport.directory.tensors / protocol.VARIABLE
            if (left := CentralVariable.open(path, self._transport.capacity)) is None:
                return None
            # Not into the shared buffer: the server may still carry out the request that this worker has given up.
            self.buffer, self.version = left.vector.clone(), left.version
        return self.buffer

    def leave(self, only_last: bool = False) -> bool:
        """Leave the job and make no more moves.

        Args:
            only_last: stay if other workers are in the job.

        Returns:
            True for the last worker. It has left once it calls `close`, and may still fetch until then.
        """
        self._leaving = not only_last
        answer = self._ask("leave", only_last=only_last)
        return answer is not None and bool(answer["last"])

    def close(self) -> None:
        """Close the connection. A worker that has not called `leave` counts as lost."""
        if self._channel is not None and self._leaving:
            with contextlib.suppress(OSError):
                self._send({"do": "bye", "request": self._request})
        self._disconnect()

    def publish(self, vector: Tensor, step: int, job_step: int = 0) -> None:
        """Send weights [D] for evaluation on the server's host, if it can be reached; does not wait for an answer."""
        if self._channel is not None:
            with contextlib.suppress(OSError):  # the next request finds the connection lost
                self.buffer.copy_(vector)
                self._send({"do": "publish", "step": step, "job_step": job_step}, self.buffer)

    def total_steps(self, earlier: bool) -> int:
        """Local steps of all workers, those of other workers as of the last request.

        Args:
            earlier: whether to include those of the earlier job that this one continues.
        """
        _, own, before = self._steps()
        _, others, known = self._others
        return own + others + (max(before, known) if earlier else 0)

    def _steps(self) -> tuple[int, int, int]:
        """Return the step count of this worker, the local steps of all its processes, and those of the earlier job."""
        status = self._transport.status
        _, done, earlier = self.before
        return status.step, status.process_steps + done, max(status.earlier_steps, earlier)

    # ---- requests

    def _move(self, do: str, vector: Tensor | None = None, **fields: float) -> int | None:
        clock = self._transport.clock
        clock.send_to_server(0 if vector is None else vector.nbytes)
        answer = self._ask(do, vector, **fields)
        clock.receive_from_server(self.buffer.nbytes if do in protocol.ANSWERED_WITH_VECTOR else 0)
        return None if answer is None else int(answer["number"])

    def _ask(self, do: str, vector: Tensor | None = None, **fields: float) -> dict[str, Any] | None:
        """The answer to a request; None if the worker is interrupted while it waits, now or earlier."""
        if self._gave_up:
            return None
        start_time = time.monotonic()
        self._request += 1
        try:
            answer = self._answer({"do": do, "request": self._request, **fields}, vector)
        except BaseException as error:
            self._disconnect()
            self._gave_up = isinstance(error, _InterruptedError)
            if self._gave_up:
                return None
            raise
        self.version = answer["version"]
        self._others = answer.get("others", self._others)
        if answer.get("phase") == JobPhase.STOPPING:  # this host cannot read the status of the worker that evaluates
            self._transport.status.set_job_phase(JobPhase.STOPPING)
        self.requests += 1
        self.waited_s += time.monotonic() - start_time
        return answer

    def _answer(self, message: dict[str, Any], vector: Tensor | None) -> dict[str, Any]:
        """Send a request, again after each lost connection, until it is answered."""
        do, lost = message["do"], 0.0
        awaited = f"the server to answer a {do!r} request"
        grace_s = self._address.grace_s + self.buffer.nbytes / _BYTES_PER_S
        if do == "join":
            awaited, grace_s = "the other workers to start", 0.0
        while True:
            try:
                if self._channel is None:
                    last = self._connect()
                    made = last["request"] == self._request
                    if lost:
                        outcome = "had been carried out" if made else "is sent again"
                        waited = time.monotonic() - lost
                        self._warn("reconnected after %.1f s; the %r request %s", waited, do, outcome)
                    if made:
                        return last
                if vector is not None:
                    self.buffer.copy_(vector)
                self._send(message, None if vector is None else self.buffer)
                return self._receive(_Wait(self._warn, awaited, self._interrupted, grace_s))
            except (EOFError, OSError):
                self._disconnect()
            if not self._patient:
                raise ServerLostError(
                    f"worker {self._rank} lost the parameter server during a {do!r} request: the job cannot continue;"
                    " resume it from its checkpoints"
                )
            lost = lost or time.monotonic()
            self._warn("lost the connection to the parameter server during a %r request; reconnecting", do)

    def _connect(self) -> dict[str, Any]:
        """Connect to the server as soon as it runs; returns this worker's last request that it has carried out."""
        transport, wait = self._transport, _Wait(self._warn, "the server", self._interrupted)
        me = {
            "member": transport.me,
            "dimension": transport.spec.dimension,
            "dtype": str(transport.spec.dtype).removeprefix("torch."),
            "fingerprint": transport.spec.fingerprint,
            "request": self._request,
            "snapshot_s": self._snapshot_s,
        }
        while True:
            wait.check()
            with contextlib.suppress(EOFError, OSError):
                connected, key = self._address.connect()
                self._channel = SocketChannel(connected)
                while not self._channel.poll(_POLL_S):  # the server may be stopped
                    wait.check()
                self._channel.authenticate(key, me)
                return self._receive(wait)
            self._disconnect()
            time.sleep(_PAUSE_S)

    def _warn(self, text: str, *values: object) -> None:
        _log.warning(f"worker %d: {text}", self._rank, *values)

    def _send(self, message: dict[str, Any], vector: Tensor | None = None) -> None:
        assert self._channel is not None
        finished = self._transport.status.finish
        if self._transport.clock.simulated:
            message = message | {"simulated_seconds": self._transport.clock.now()}
        self._channel.send(message | {"steps": self._steps(), "finished": finished}, vector)

    def _receive(self, wait: _Wait) -> dict[str, Any]:
        assert self._channel is not None
        while not self._channel.poll(_POLL_S):
            wait.check()
        answer = self._channel.receive(self.buffer)
        if "refused" in answer:
            raise (UserError if answer["mistake"] else RuntimeError)(answer["refused"])
        return answer

    def _disconnect(self) -> None:
        if self._channel is not None:
            self._channel.shut_down()  # processes that were forked meanwhile, such as data loaders, hold the socket too
            self._channel.close()
        self._channel = None
