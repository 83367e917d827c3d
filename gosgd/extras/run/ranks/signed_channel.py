"""A connection between two hosts with signed messages and short timeouts."""

import hmac
import itertools
import json
import os
import secrets
import select
import socket
import struct
from collections.abc import Iterable
from multiprocessing import AuthenticationError
from typing import Any

from gosgd.gossip.communication.parameter_server.server_protocol import SocketChannel
from gosgd.gossip.communication.store.signed_records import sign

SILENCE_S = 5
"""Timeout after which an unresponsive peer is considered lost."""
_LONGEST_MESSAGE = 1 << 21
_SIGNATURE_BYTES = 32


class SignedChannel(SocketChannel):
    """A channel whose messages cannot be modified, replayed or reordered without the key.

    Call `greet` on the connecting side and `admit` on the accepting side, then use `write` and `read`. An operation
    raises a `BlockingIOError` if it makes no progress for `SILENCE_S` seconds.
    """

    def __init__(self, connected: socket.socket) -> None:
        for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
            connected.setsockopt(socket.SOL_SOCKET, option, struct.pack("ll", SILENCE_S, 0))
        super().__init__(connected)
        self._written, self._read = itertools.count(), itertools.count()

    def greet(self, key: bytes) -> None:
        """Perform the handshake on the connecting side; see `SocketChannel.authenticate`."""
        nonce = secrets.token_hex(16)
        self.authenticate(key, {"nonce": nonce})
        self._write_key, self._read_key = _keys(key, nonce, self.receive().get("nonce"))

    def admit(self, key: bytes) -> None:
        """Perform the handshake on the accepting side; see `SocketChannel.authenticate_worker`."""
        nonce = secrets.token_hex(16)
        self._read_key, self._write_key = _keys(key, self.authenticate_worker(key).get("nonce"), nonce)
        self.send({"nonce": nonce})

    def write(self, message: dict[str, Any], data: bytes = b"") -> None:
        body = json.dumps(message).encode() + b"\n" + data
        self._connection.send_bytes(_signature(self._write_key, next(self._written), body) + body)

    def read(self) -> tuple[dict[str, Any], bytes]:
        """Receive a message and its binary payload. Raise an `AuthenticationError` if the signature is wrong."""
        frame = self._connection.recv_bytes(_LONGEST_MESSAGE)
        signature, body = frame[:_SIGNATURE_BYTES], frame[_SIGNATURE_BYTES:]
        if not hmac.compare_digest(signature, _signature(self._read_key, next(self._read), body)):
            raise AuthenticationError("a message has a wrong signature")
        message, _, data = body.partition(b"\n")
        return json.loads(message), data

    def await_message(self) -> bool:
        """Block without a timeout until data arrives or the connection closes, and return True."""
        waiting = select.poll()
        waiting.register(self._connection.fileno(), select.POLLIN)
        return bool(waiting.poll())

    def write_unsigned(self, parts: Iterable[bytes | bytearray | memoryview]) -> None:
        """Send a payload that is too large to sign. A preceding message must have announced its size."""
        for part in parts:
            rest = memoryview(part).cast("B") if len(part) else memoryview(b"")
            while rest:
                rest = rest[os.write(self._connection.fileno(), rest) :]

    def read_unsigned(self, size: int) -> bytearray:
        """Receive `size` bytes that the peer sent with `write_unsigned`."""
        rest = memoryview(data := bytearray(size))
        while rest:
            if not (count := os.readv(self._connection.fileno(), [rest])):
                raise EOFError("the connection was closed in the middle of a message")
            rest = rest[count:]
        return data


def _keys(key: bytes, *nonces: Any) -> tuple[bytes, bytes]:
    """Return a key for each direction of one connection."""
    return sign(key, "forth", nonces), sign(key, "back", nonces)


def _signature(key: bytes, sequence_number: int, body: bytes) -> bytes:
    return hmac.digest(key, sequence_number.to_bytes(8, "big") + body, "sha256")
