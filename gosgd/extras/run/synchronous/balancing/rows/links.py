"""The connections over which rows travel. An owner calls its helper, and a thread at each end reads."""

from __future__ import annotations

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
from gosgd.gossip.communication.store.signed_records import sign
from gosgd.utils.errors import UserError

_BROKEN = (OSError, EOFError, AuthenticationError, UserError)
_SIGNED_BYTES = 2**16
_READ, _VALUE = "read", "value"


class RowMessage(NamedTuple):
    """What one end tells the other.

    Attributes:
        step: the updates before its step.
        released: the numbers of parts and outputs that the owner no longer needs.
    """

    step: int
    kind: str
    about: Any
    parcels: list[Parcel]
    released: list[int]


class Link:
    """One end of a connection. Its methods raise no errors: a link that has failed is closed.

    Attributes:
        inbox: the messages that have arrived, and None after the last.
        ahead: a message of a later step, which has been taken from the inbox too early.
        outputs: those that a helper keeps until the owner reads or releases them, by their numbers.
        released: see `RowMessage`. The next one takes them along.
    """

    def __init__(self, channel: SignedChannel) -> None:
        self._channel = channel
        self._sending = threading.Lock()
        self._values: queue.SimpleQueue[RowMessage | None] = queue.SimpleQueue()
        self.inbox: queue.SimpleQueue[RowMessage | None] = queue.SimpleQueue()
        self.ahead: RowMessage | None = None
        self.outputs: dict[int, Tensor] = {}
        self.released: deque[int] = deque()
        self.is_closed = False
        threading.Thread(target=self._read_all, name="gosgd-rows", daemon=True).start()

    def send(self, step: int, kind: str, about: Any = None, parcels: list[Parcel] | None = None) -> None:
        """Send a message."""
        layout = [(parcel.text, len(parcel.tensors)) for parcel in parcels or ()]
        tensors = [tensor for parcel in parcels or () for tensor in parcel.tensors]
        with self._sending:
            released = [self.released.popleft() for _ in range(len(self.released))]
            size, parts = encode((step, kind, about, layout, released), tensors)
            try:
                if self.is_closed:
                    return
                if size <= _SIGNED_BYTES:
                    self._channel.write({}, b"".join(parts))
                else:  # only the header is unpickled, so only that needs the time of a signature
                    header = bytes(next(parts))
                    self._channel.write({"size": size, "header": len(header), "digest": _digest(header)})
                    self._channel.write_unsigned(itertools.chain([header], parts))
            except _BROKEN:
                self.close()

    def _read_all(self) -> None:
        try:
            while self._channel.await_message():
                message = self._read()
                if message.kind == _READ:  # the helper's script may be anywhere
                    self.send(0, _VALUE, parcels=[Parcel.of(self.outputs.get(message.about))])
                else:
                    (self._values if message.kind == _VALUE else self.inbox).put(message)
        except _BROKEN:
            pass
        finally:
            self.close()
            self.inbox.put(None)
            self._values.put(None)
            with self._sending:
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
        """Return an output that the helper has kept, or None if it is lost."""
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
        """End the connection, also if a forked loader process has a copy of it."""
        if not self.is_closed:
            self.is_closed = True
            self._channel.shut_down()


def _digest(header: bytes | bytearray) -> str:
    return hashlib.sha256(header).hexdigest()


class Links:
    """The links of one process, by the rank and the generation at their other end."""

    def __init__(self, ranks: Ranks) -> None:
        self._ranks = ranks
        self._listener: socket.socket | None = None
        self.to_helpers: dict[tuple[int, int], Link] = {}
        self.from_owners: dict[tuple[int, int], Link] = {}

    def listen(self) -> None:
        """Let owners connect from now on."""
        if self._listener is not None:
            return
        ranks, nonce = self._ranks, secrets.token_hex(16)
        family = socket.AF_INET6 if ":" in ranks.address else socket.AF_INET
        self._listener = listener = socket.create_server((ranks.address, 0), family=family)
        threading.Thread(target=self._accept_all, args=(listener, nonce), name="gosgd-owners", daemon=True).start()
        card = ranks.address, listener.getsockname()[1], nonce
        ranks.board.put(_card_record(ranks.rank, ranks.own.generation), pickle.dumps(card))

    def _key(self, nonce: str) -> bytes:
        """On one host only the job's user can read the nonce. Between hosts it travels openly."""
        return sign(self._ranks.key, "rows", nonce)

    def _accept_all(self, listener: socket.socket, nonce: str) -> None:
        with contextlib.suppress(OSError):  # it has been closed
            while True:
                threading.Thread(target=self._admit, args=(listener.accept()[0], nonce), daemon=True).start()

    def _admit(self, connected: socket.socket, nonce: str) -> None:
        channel = SignedChannel(connected)
        try:
            channel.admit(self._key(nonce))
            owner, _ = channel.read()
        except (*_BROKEN, ValueError):
            channel.close()
            return
        self.from_owners[owner["rank"], owner["generation"]] = Link(channel)

    def is_listening(self, rank: int, generation: int) -> bool:
        """Return whether another process has called `listen`."""
        return self._ranks.board.has(_card_record(rank, generation))

    def connect(self, rank: int, generation: int) -> str:
        """Connect to a helper that listens, and return the error if that fails."""
        ranks = self._ranks
        host, port, nonce = pickle.loads(ranks.board.get(_card_record(rank, generation)) or b"")
        try:
            channel = SignedChannel(socket.create_connection((host, port), SILENCE_S))
            channel.greet(self._key(nonce))
            channel.write({"rank": ranks.rank, "generation": ranks.own.generation})
        except _BROKEN as error:
            return str(error) or type(error).__name__
        self.to_helpers[rank, generation] = Link(channel)
        return ""

    def close(self) -> None:
        """End all connections."""
        for link in (*self.to_helpers.values(), *self.from_owners.values()):
            link.close()
        if self._listener is not None:
            with contextlib.suppress(OSError):
                self._listener.shutdown(socket.SHUT_RDWR)
            self._listener.close()


def _card_record(rank: int, generation: int) -> str:
    return f"helper-{rank}.{generation}"
