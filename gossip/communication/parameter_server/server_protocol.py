"""Wire protocol between workers and the parameter server: addresses, authentication and messages.

A message is a JSON object. Vectors are passed in shared memory within a host, and follow the message between hosts.

Requests are numbered. The server commits each worker's last request id atomically with the central weights. A
reconnecting worker receives this id, and resends its request only if the request was not applied.
"""

import contextlib
import json
import os
import select
import socket
import struct
import threading
from collections.abc import Callable, Mapping
from multiprocessing import AuthenticationError
from multiprocessing.connection import Connection, answer_challenge, deliver_challenge
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from gosgd.gossip.communication.deadline import Deadline
from gosgd.gossip.communication.transports.transfer_progress import own_sockets
from gosgd.utils.errors import UserError

SOCKET_FILE, KEY_FILE, WEIGHTS_FILE, FINISHED_FILE = (
    "central.socket",
    "central.key",
    "central.variable",
    "central.finished",
)
ADDRESS_KEY = "central"
"""Store key under which remote workers find the server's address."""
OPS_RETURNING_WEIGHTS = ("join", "elastic", "fetch", "peek")
_MAX_SOCKET_PATH = 107  # maximum length of a Unix socket path, in bytes
_MAX_MESSAGE_BYTES = 1 << 16
_POLL_MS = 100
HANDSHAKE_S = 10.0  # timeout for authenticating a new connection
_SAMPLE_DIRECTORY_NAME = "gosgd-" + "0" * 24
# Keepalive probes detect a broken connection within 10 s.
_SOCKET_OPTIONS = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 3),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 2),
    (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3),
    (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 10_000),
    (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1),
)


class ServerLostError(RuntimeError):
    """The parameter server is down and will not be restarted."""


class SocketChannel:
    """One end of a worker-server connection. Takes ownership of the socket, and is used by one thread at a time.

    Args:
        on_transfer: called repeatedly while a vector crosses the network.
    """

    def __init__(
        self, sock: socket.socket, deadline: Deadline | None = None, on_transfer: Callable[[], None] = lambda: None
    ) -> None:
        self._deadline, self._on_transfer = deadline or Deadline(), on_transfer
        sock.settimeout(None)
        self.remote = sock.family != socket.AF_UNIX
        for option in _SOCKET_OPTIONS if self.remote else ():
            sock.setsockopt(*option)
        self._descriptor = sock.detach()
        self._connection = Connection(self._descriptor)
        own_sockets.add(self._descriptor)

    def authenticate_worker(self, key: bytes) -> dict[str, Any]:
        """Perform the server side of mutual authentication, and return the worker's first message.

        Raises:
            AuthenticationError: the worker has a different key.
            OSError: the handshake timed out.
        """
        timer = threading.Timer(HANDSHAKE_S, self.shut_down)  # bounds the whole handshake, even if bytes trickle in
        timer.daemon = True
        timer.start()
        try:
            deliver_challenge(self._connection, key)
            answer_challenge(self._connection, key)
            return self.receive()
        finally:
            timer.cancel()

    def authenticate(self, key: bytes, message: dict[str, Any]) -> None:
        """Perform the worker side of mutual authentication, then send `message`. A key mismatch raises `UserError`."""
        try:
            answer_challenge(self._connection, key)
            deliver_challenge(self._connection, key)
        except AuthenticationError as error:
            raise UserError(
                f"got a parameter server with another secret ({error}), expected the same GOSGD_SECRET on all hosts"
            ) from None
        self.send(message)

    def send(self, message: Mapping[str, Any], vector: Tensor | None = None) -> None:
        """Send a message. `vector` is sent only to a remote peer, because a local peer reads it from shared memory."""
        unsent_bytes = _as_bytes(vector) if vector is not None and self.remote else memoryview(b"")
        self._connection.send_bytes(json.dumps({**message, "bytes": len(unsent_bytes)}).encode())
        self._transfer(unsent_bytes, select.POLLOUT)

    def receive(self, vector: Tensor | None = None) -> dict[str, Any]:
        """Receive a message, and read its tensor payload, if any, into `vector` or its first "elements".

        Raises:
            EOFError: the other end has closed the connection.
            OSError: the connection is lost, or the message is too long.
            UserError: the message is malformed, or its payload has the wrong size.
        """
        message = json.loads(self._connection.recv_bytes(_MAX_MESSAGE_BYTES))
        if vector is not None and isinstance(message, dict):
            vector = vector[: message.get("elements")]
        destination = memoryview(b"") if vector is None else _as_bytes(vector)
        if not isinstance(message, dict) or message.get("bytes") not in (0, len(destination)):
            raise UserError(
                f"invalid parameter server message {str(message)[:100]}: expected either no vector or a vector of"
                f" {len(destination):,} bytes"
            )
        self._transfer(destination[: message.pop("bytes")], select.POLLIN)
        return message

    def _transfer(self, data: memoryview, direction: int) -> None:
        """Send or fill `data`. Raises `Cancelled` at the deadline."""
        if not data:
            return
        with socket.socket(fileno=os.dup(self._connection.fileno())) as sock:
            sock.settimeout(None)
            poller = select.poll()
            poller.register(sock, direction)
            while data:
                self._deadline.check()
                self._on_transfer()
                if not poller.poll(_POLL_MS):
                    continue
                nbytes = sock.send(data, socket.MSG_DONTWAIT) if direction == select.POLLOUT else sock.recv_into(data)
                if not nbytes:
                    raise EOFError("the connection was closed in the middle of a vector")
                data = data[nbytes:]

    def poll(self, timeout_s: float = 0.0) -> bool:
        """Return whether a message or EOF arrives within the timeout."""
        return self._connection.poll(timeout_s)

    def shut_down(self) -> None:
        """Shut down the socket, which wakes up any thread that is blocked on this connection."""
        with (
            contextlib.suppress(OSError),  # the connection is already closed
            socket.socket(fileno=os.dup(self._connection.fileno())) as sock,
        ):
            sock.shutdown(socket.SHUT_RDWR)

    def discard_unsent(self) -> None:
        """Let `close` drop the kernel's send buffer, which would otherwise complete a cancelled request later."""
        with socket.socket(fileno=os.dup(self._connection.fileno())) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    def close(self) -> None:
        own_sockets.discard(self._descriptor)
        self._connection.close()


def buffer_file_name(rank: int) -> str:
    """Return the name of the shared-memory file through which a worker and the server pass vectors."""
    return f"central-{rank}.buffer"


def _as_bytes(vector: Tensor) -> memoryview:
    return vector.view(torch.uint8).numpy().data


def listen(path: Path) -> socket.socket:
    """Open a Unix socket for local workers, accessible only to the current user."""
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(path))
    path.chmod(0o600)
    listener.listen(128)
    return listener


def check_socket_path(root: Path) -> None:
    """Raise `UserError` if a job's socket under `root` would exceed the length limit for Unix socket paths."""
    length = len(os.fsencode(root / _SAMPLE_DIRECTORY_NAME / SOCKET_FILE))
    if length > _MAX_SOCKET_PATH:
        raise UserError(
            f"got shared-memory directory {root}, in which sockets would have paths of {length} bytes, expected at most"
            f" {_MAX_SOCKET_PATH}; set GOSGD_SHM_DIR to a shorter path"
        )
