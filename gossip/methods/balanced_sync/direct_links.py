"""A TCP connection between every two members of a group, for the small message of each commit.

gloo hands each message through two further threads. While all cores are busy, that takes milliseconds.
"""

from __future__ import annotations

import contextlib
import secrets
import selectors
import socket
from collections.abc import Callable, Sequence
from typing import Any

_CONNECT_S = 1.0
_GREETING_BYTES = 20


class DirectLinks:
    """The connections of one member. Its methods raise an `OSError` if one of them fails.

    Args:
        host: the address at which the others reach this member.
        look: is called after each `look_s` of a wait, and ends the wait by an exception.

    Attributes:
        card: what the others need to connect. Its token keeps strangers from taking their place.
    """

    def __init__(self, rank: int, host: str, look: Callable[[], None], look_s: float) -> None:
        self._rank = rank
        self._look = look
        self._look_s = look_s
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._listener = socket.create_server((host, 0), family=family, backlog=socket.SOMAXCONN)
        self._listener.settimeout(look_s)
        self._token = secrets.token_hex(8)
        self._links: dict[int, socket.socket] = {}
        self.card = host, self._listener.getsockname()[1], self._token

    def connect(self, cards: Sequence[Any]) -> None:
        """Call the lower members, and accept the higher ones."""
        for rank, (host, port, token) in enumerate(cards[: self._rank]):
            while rank not in self._links:
                try:
                    self._links[rank] = socket.create_connection((host, port), _CONNECT_S)
                except TimeoutError:
                    self._look()
            self._links[rank].sendall(f"{token}{self._rank:04}".encode())
        while len(self._links) < len(cards) - 1:
            self._accept()
        self._listener.close()
        for link in self._links.values():
            link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def _accept(self) -> None:
        try:
            link = self._listener.accept()[0]
        except TimeoutError:
            self._look()
            return
        try:
            greeting = self._receive({0: link}, _GREETING_BYTES)[0]
        except BaseException:
            link.close()
            raise
        if greeting.startswith(self._token.encode()):
            self._links[int(greeting[len(self._token) :])] = link
        else:
            link.close()

    def gather(self, own: bytes) -> list[bytes]:
        """Return the bytes of every member, which must be equally many."""
        for link in self._links.values():
            link.sendall(own)
        messages = self._receive(self._links, len(own)) | {self._rank: own}
        return [messages[rank] for rank in sorted(messages)]

    def _receive(self, links: dict[int, socket.socket], size: int) -> dict[int, bytes]:
        messages = dict.fromkeys(links, b"")
        with selectors.PollSelector() as waiting:
            for rank, link in links.items():
                waiting.register(link, selectors.EVENT_READ, rank)
            while waiting.get_map():
                ready = [key.data for key, _ in waiting.select(self._look_s)]
                for rank in ready:
                    if not (data := links[rank].recv(size - len(messages[rank]))):
                        raise ConnectionResetError("a worker has closed its connection")
                    messages[rank] += data
                    if len(messages[rank]) == size:
                        waiting.unregister(links[rank])
                if not ready:
                    self._look()
        return messages

    def close(self) -> None:
        """End the connections, also if a forked loader process has copies of them."""
        for link in (self._listener, *self._links.values()):
            with contextlib.suppress(OSError):
                link.shutdown(socket.SHUT_RDWR)
            link.close()
