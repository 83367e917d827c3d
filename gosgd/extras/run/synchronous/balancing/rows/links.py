"""TCP connections between an owner rank, which offloads samples, and a helper rank, which computes them.

The owner rank connects to the helper rank, and a background thread at each end receives the messages.
"""

import contextlib
import hashlib
import itertools
import pickle
import queue
import secrets
import socket
import threading
from collections import deque
from multiprocessing import AuthenticationError
from typing import Any, NamedTuple

from torch import Tensor

from gosgd.extras.run.collectives.call import CPU
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.ranks.signed_channel import SILENCE_S, SignedChannel
from gosgd.extras.run.ranks.tensor_records import decode, encode
from gosgd.extras.run.trees import Parcel
from gosgd.gossip.communication.network import listen
from gosgd.gossip.communication.store.signed_records import sign
from gosgd.utils.errors import UserError

_CONNECTION_ERRORS = (OSError, EOFError, AuthenticationError, UserError)
_MAX_SIGNED_BYTES = 2**16
_READ, _VALUE = "read", "value"


class RowMessage(NamedTuple):
    """A load-balancing message between two ranks.

    Attributes:
        step: the number of optimizer updates before the step that the message belongs to.
        released: IDs of the offloaded parts and deferred outputs that the owner rank no longer needs.
    """

    step: int
    kind: str
    about: Any
    parcels: list[Parcel]
    released: list[int]


class Link:
    """One end of a connection. Network errors close the link instead of raising an exception.

    Attributes:
        inbox: the received messages, followed by None once the link is closed.
        ahead: a message for a later step that was taken from the inbox too early.
        outputs: deferred outputs by ID, which the helper rank keeps until the owner rank releases them.
        released: IDs to send with the next message; see `RowMessage`.
    """

    def __init__(self, channel: SignedChannel) -> None:
        self._channel = channel
        self._send_lock = threading.Lock()
        self._values: queue.SimpleQueue[RowMessage | None] = queue.SimpleQueue()
        self.inbox: queue.SimpleQueue[RowMessage | None] = queue.SimpleQueue()
        self.ahead: RowMessage | None = None
        self.outputs: dict[int, Tensor] = {}
        self.released: deque[int] = deque()
        self.is_closed = False
        threading.Thread(target=self._read_all, name="gosgd-rows", daemon=True).start()

    def send(self, step: int, kind: str, about: Any = None, parcels: list[Parcel] | None = None) -> None:
        """Send a message with the pending `released` IDs. Do nothing if the link is closed."""
        layout = [(parcel.text, len(parcel.tensors)) for parcel in parcels or ()]
        tensors = [tensor for parcel in parcels or () for tensor in parcel.tensors]
        with self._send_lock:
            released = [self.released.popleft() for _ in range(len(self.released))]
            size, parts = encode((step, kind, about, layout, released), tensors)
            try:
                if self.is_closed:
                    return
                if size <= _MAX_SIGNED_BYTES:
                    self._channel.write({}, b"".join(parts))
                else:  # sign only the header, since signing is slow and only the header is unpickled
                    header = bytes(next(parts))
                    self._channel.write({"size": size, "header": len(header), "digest": _digest(header)})
                    self._channel.write_unsigned(itertools.chain([header], parts))
            except _CONNECTION_ERRORS:
                self.close()

    def _read_all(self) -> None:
        try:
            while self._channel.await_message():
                message = self._read()
                # Answer in this thread, because the main thread may be busy anywhere in the script.
                if message.kind == _READ:
                    self.send(0, _VALUE, parcels=[Parcel.of(self.outputs.get(message.about))])
                else:
                    (self._values if message.kind == _VALUE else self.inbox).put(message)
        except _CONNECTION_ERRORS:
            pass
        finally:
            self.close()
            self.inbox.put(None)
            self._values.put(None)
            with self._send_lock:
                self._channel.close()

    def _read(self) -> RowMessage:
        signed, data = self._channel.read()
        record = self._channel.read_unsigned(signed["size"]) if signed else bytearray(data)
        if signed and _digest(record[: signed["header"]]) != signed["digest"]:
            raise AuthenticationError("the header of a load balancing message does not match its signature")
        (step, kind, about, layout, released), tensors = decode(record)
        remaining = iter(tensors)
        parcels = [Parcel(text, [next(remaining) for _ in range(count)]) for text, count in layout]
        return RowMessage(step, kind, about, parcels, released)

    def fetch(self, number: int, is_alive: Any) -> Tensor | None:
        """Download a deferred output from the helper rank. Return None if the output or the connection is lost."""
        self.send(0, _READ, number)
        while not self.is_closed:
            with contextlib.suppress(queue.Empty):
                message = self._values.get(timeout=0.05)
                value: Tensor | None = message and message.parcels[0].open(CPU)
                return value
            if not is_alive():
                self.close()
        return None

    def close(self) -> None:
        """Shut down the connection, even if a forked DataLoader worker holds a copy of the socket."""
        if not self.is_closed:
            self.is_closed = True
            self._channel.shut_down()


def _digest(header: bytes | bytearray) -> str:
    return hashlib.sha256(header).hexdigest()


class Links:
    """One process's load-balancing connections, keyed by the peer's rank and restart count."""

    def __init__(self, ranks: Ranks) -> None:
        self._ranks = ranks
        self._listener: socket.socket | None = None
        self.to_helpers: dict[tuple[int, int], Link] = {}
        self.from_owners: dict[tuple[int, int], Link] = {}

    def listen(self) -> None:
        """Start accepting connections from slower ranks, and publish the address on the board."""
        if self._listener is not None:
            return
        ranks, nonce = self._ranks, secrets.token_hex(16)
        self._listener = listener = listen(ranks.address)
        threading.Thread(target=self._accept_all, args=(listener, nonce), name="gosgd-owners", daemon=True).start()
        endpoint = ranks.address, listener.getsockname()[1], nonce
        ranks.board.put(_address_record(ranks.rank, ranks.own.generation), pickle.dumps(endpoint))

    def _key(self, nonce: str) -> bytes:
        """Derive the key. Within a host only the job's user can read the nonce, but between hosts it is not secret."""
        return sign(self._ranks.key, "rows", nonce)

    def _accept_all(self, listener: socket.socket, nonce: str) -> None:
        with contextlib.suppress(OSError):  # raised when the listener is closed
            while True:
                threading.Thread(target=self._admit, args=(listener.accept()[0], nonce), daemon=True).start()

    def _admit(self, connected: socket.socket, nonce: str) -> None:
        channel = SignedChannel(connected)
        try:
            channel.admit(self._key(nonce))
            owner, _ = channel.read()
        except (*_CONNECTION_ERRORS, ValueError):
            channel.close()
            return
        self.from_owners[owner["rank"], owner["generation"]] = Link(channel)

    def is_listening(self, rank: int, generation: int) -> bool:
        """Return whether another process has called `listen`."""
        return self._ranks.board.has(_address_record(rank, generation))

    def connect(self, rank: int, generation: int) -> str:
        """Connect to a listening helper rank. Return the error message, or an empty string on success."""
        ranks = self._ranks
        host, port, nonce = pickle.loads(ranks.board.get(_address_record(rank, generation)) or b"")
        try:
            channel = SignedChannel(socket.create_connection((host, port), SILENCE_S))
            channel.greet(self._key(nonce))
            channel.write({"rank": ranks.rank, "generation": ranks.own.generation})
        except _CONNECTION_ERRORS as error:
            return str(error) or type(error).__name__
        self.to_helpers[rank, generation] = Link(channel)
        return ""

    def close(self) -> None:
        for link in (*self.to_helpers.values(), *self.from_owners.values()):
            link.close()
        if self._listener is not None:
            with contextlib.suppress(OSError):
                self._listener.shutdown(socket.SHUT_RDWR)
            self._listener.close()


def _address_record(rank: int, generation: int) -> str:
    return f"helper-{rank}.{generation}"
