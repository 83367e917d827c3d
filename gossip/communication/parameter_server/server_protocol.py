"""Connections between workers and the server of the central variable: addresses, authentication, messages.

A message is a JSON object. On one host vectors are handed over in shared memory; between hosts they follow the message.

Requests are numbered. The server stores the number of each worker's last request together with w~, in one step. A
worker that connects again receives this number, and repeats its request only if the move was not made.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import threading
from collections.abc import Mapping
from multiprocessing import AuthenticationError
from multiprocessing.connection import Connection, answer_challenge, deliver_challenge
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from gosgd.utils.errors import UserError

SOCKET, KEY, VARIABLE, FINISHED = "central.socket", "central.key", "central.variable", "central.finished"
"""Files in the job directory: for connections of local workers, with their key, with w~, and at the end of the job."""
ADDRESS = "central"
"""Record in the store with the server's address for workers of other hosts."""
ANSWERED_WITH_VECTOR = ("join", "elastic", "fetch", "peek")
_LONGEST_PATH = 107  # bytes of a Unix socket's path
_LONGEST_MESSAGE = 1 << 16
HANDSHAKE_S = 10.0
_ANY_JOB = "gosgd-" + "0" * 24
# Keepalive probes detect a cut connection within 10 s.
_SOCKET_OPTIONS = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 3),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 2),
    (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3),
    (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 10_000),
    (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1),
)


class ServerLostError(RuntimeError):
    """The central variable has no server, and none will start again."""


class SocketChannel:
    """One end of a connection, used by one thread at a time.

    Args:
        connected: the socket; closed with this object.

    Attributes:
        remote: whether the other end is on another host.
    """

    def __init__(self, connected: socket.socket) -> None:
        connected.settimeout(None)
        self.remote = connected.family != socket.AF_UNIX
        for option in _SOCKET_OPTIONS if self.remote else ():
            connected.setsockopt(*option)
        self._connection = Connection(connected.detach())

    def authenticate_worker(self, key: bytes) -> dict[str, Any]:
        """Verify that the worker at the other end has the job's key, and prove the same to it.

        Returns:
            Its first message.

        Raises:
            AuthenticationError: the worker has another key.
            OSError: it did not answer in time.
        """
        timer = threading.Timer(HANDSHAKE_S, self.shut_down)  # of the whole handshake, however slowly bytes arrive
        timer.daemon = True
        timer.start()
        try:
            deliver_challenge(self._connection, key)
            answer_challenge(self._connection, key)
            return self.receive()
        finally:
            timer.cancel()

    def authenticate(self, key: bytes, message: dict[str, Any]) -> None:
        """The worker's part of `authenticate_worker`.

        Raises:
            UserError: the server has another key.
        """
        try:
            answer_challenge(self._connection, key)
            deliver_challenge(self._connection, key)
        except AuthenticationError as error:
            raise UserError(
                f"got a parameter server with another secret ({error}), expected the same GOSGD_SECRET on all hosts"
            ) from None
        self.send(message)

    def send(self, message: Mapping[str, Any], vector: Tensor | None = None) -> None:
        """Send a message, and `vector` [D] where the other end does not share its memory."""
        rest = _bytes(vector) if vector is not None and self.remote else memoryview(b"")
        self._connection.send_bytes(json.dumps({**message, "bytes": len(rest)}).encode())
        while rest:
            rest = rest[os.write(self._connection.fileno(), rest) :]

    def receive(self, vector: Tensor | None = None) -> dict[str, Any]:
        """Receive a message; a vector that follows it is written to `vector` [D].

        Raises:
            EOFError: the other end has closed the connection.
            OSError: the connection is lost, or the message is too long.
            UserError: it is not a message, or its vector does not fit.
        """
        message = json.loads(self._connection.recv_bytes(_LONGEST_MESSAGE))
        place = memoryview(b"") if vector is None else _bytes(vector)
        if not isinstance(message, dict) or message.get("bytes") not in (0, len(place)):
            raise UserError(
                f"invalid parameter server message {str(message)[:100]}: expected either no vector or a vector of"
                f" {len(place):,} bytes"
            )
        rest = place[: message.pop("bytes")]
        while rest:
            count = os.readv(self._connection.fileno(), [rest])
            if not count:
                raise EOFError("the connection was closed in the middle of a vector")
            rest = rest[count:]
        return message

    def poll(self, timeout_s: float = 0.0) -> bool:
        """Whether a message, or the end of the connection, arrives within this time."""
        return self._connection.poll(timeout_s)

    def shut_down(self) -> None:
        """Interrupt the thread that uses this connection."""
        with (
            contextlib.suppress(OSError),  # it has ended by itself
            socket.socket(fileno=os.dup(self._connection.fileno())) as connected,
        ):
            connected.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()


def buffer(rank: int) -> str:
    """File in the job directory in which a worker and the server hand over vectors."""
    return f"central-{rank}.buffer"


def _bytes(vector: Tensor) -> memoryview:
    return vector.view(torch.uint8).numpy().data


def listen(path: Path) -> socket.socket:
    """A socket for workers of this host, which only their user can reach."""
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(path))
    path.chmod(0o600)
    listener.listen(128)
    return listener


def check_socket_path(root: Path) -> None:
    """Check that the path of a socket in a job directory under `root` is not too long.

    Raises:
        UserError: it is.
    """
    length = len(os.fsencode(root / _ANY_JOB / SOCKET))
    if length > _LONGEST_PATH:
        raise UserError(
            f"got shared-memory directory {root}, in which sockets would have paths of {length} bytes, expected at most"
            f" {_LONGEST_PATH}; set GOSGD_SHM_DIR to a shorter path"
        )
