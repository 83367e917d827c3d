"""A full mesh of TCP connections, over which workers confirm to each other that a gradient all-reduce succeeded.

gloo passes each message through two extra threads, which adds milliseconds of latency when all CPUs are busy.
"""

import contextlib
import secrets
import selectors
import socket
from collections.abc import Callable, Sequence
from multiprocessing.connection import wait
from typing import Any

from gosgd.gossip.communication.network import listen

_CONNECT_TIMEOUT_S = 1.0
_HANDSHAKE_BYTES = 20


class DirectLinks:
    """One worker's TCP connections to all its peers. Methods raise `OSError` if a connection fails.

    Args:
        host: the address at which peers can reach this worker.
        check_liveness: called every `check_interval_s` seconds while waiting. It may raise to abort the wait.

    Attributes:
        endpoint: the (host, port, token) that peers connect to. The token keeps other processes from posing as a peer.
    """

    def __init__(self, rank: int, host: str, check_liveness: Callable[[], None], check_interval_s: float) -> None:
        self._rank = rank
        self._check_liveness = check_liveness
        self._check_interval_s = check_interval_s
        self._listener = listen(host)
        self._token = secrets.token_hex(8)
        self._links: dict[int, socket.socket] = {}
        self.endpoint = host, self._listener.getsockname()[1], self._token

    def connect(self, endpoints: Sequence[Any]) -> None:
        """Connect to all lower ranks, and accept connections from all higher ranks."""
        for rank, (host, port, token) in enumerate(endpoints[: self._rank]):
            while rank not in self._links:
                try:
                    self._links[rank] = socket.create_connection((host, port), _CONNECT_TIMEOUT_S)
                except TimeoutError:
                    self._check_liveness()
            self._links[rank].sendall(f"{token}{self._rank:04}".encode())
        self._accept(peers=len(endpoints) - 1)
        self._listener.close()
        for link in self._links.values():
            link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def _accept(self, peers: int) -> None:
        """Accept connections until all peers are linked. Handshakes are multiplexed, as a stray client may stall."""
        handshakes: dict[socket.socket, bytes] = {}
        try:
            while len(self._links) < peers:
                readable = wait([self._listener, *handshakes], self._check_interval_s)
                if not readable:
                    self._check_liveness()
                for link in handshakes.keys() & readable:
                    self._read_handshake(link, handshakes)
                if self._listener in readable:
                    handshakes[self._listener.accept()[0]] = b""
        finally:
            for link in handshakes:
                link.close()

    def _read_handshake(self, link: socket.socket, handshakes: dict[socket.socket, bytes]) -> None:
        """Read the available bytes. Once the handshake is complete, keep the connection only if it has the token."""
        handshake, data = handshakes.pop(link), b""
        with contextlib.suppress(ConnectionError):
            data = link.recv(_HANDSHAKE_BYTES - len(handshake))
        handshake += data
        if data and len(handshake) < _HANDSHAKE_BYTES:
            handshakes[link] = handshake
        elif data and handshake.startswith(self._token.encode()):
            self._links[int(handshake[len(self._token) :])] = link
        else:
            link.close()

    def gather(self, own: bytes) -> list[bytes]:
        """All-gather one byte string per worker. All strings must have the same length."""
        for link in self._links.values():
            link.sendall(own)
        messages = self._receive(len(own)) | {self._rank: own}
        return [messages[rank] for rank in sorted(messages)]

    def _receive(self, nbytes: int) -> dict[int, bytes]:
        links = self._links
        messages = dict.fromkeys(links, b"")
        with selectors.PollSelector() as selector:
            for rank, link in links.items():
                selector.register(link, selectors.EVENT_READ, rank)
            while selector.get_map():
                readable_ranks = [key.data for key, _ in selector.select(self._check_interval_s)]
                for rank in readable_ranks:
                    if not (data := links[rank].recv(nbytes - len(messages[rank]))):
                        raise ConnectionResetError("a worker has closed its connection")
                    messages[rank] += data
                    if len(messages[rank]) == nbytes:
                        selector.unregister(links[rank])
                if not readable_ranks:
                    self._check_liveness()
        return messages

    def close(self) -> None:
        """Shut down the connections, even if a forked DataLoader worker has inherited the sockets."""
        for link in (self._listener, *self._links.values()):
            with contextlib.suppress(OSError):
                link.shutdown(socket.SHUT_RDWR)
            link.close()
