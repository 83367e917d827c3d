"""Passes file descriptors between the processes of a host, without either of them waiting for the other.

The kernel completes a connection to a listening Unix socket, and queues what is sent over it, even if the listener is
frozen. A descriptor in that queue stays valid when its sender dies.
"""

import contextlib
import os
import socket
from collections.abc import Iterator
from pathlib import Path

_MAX_LABEL_BYTES = 64


class DescriptorInbox:
    """A socket called `name` in a private directory, and the connections to the other inboxes there."""

    def __init__(self, directory: Path, name: str) -> None:
        self._directory = os.open(directory, os.O_PATH)
        self._listener = _new_socket()
        self._incoming: list[socket.socket] = []
        self._outgoing: dict[str, socket.socket] = {}
        try:
            self._listener.bind(self._address(name))
            self._listener.listen(socket.SOMAXCONN)
        except OSError:
            self.close()
            raise

    def _address(self, name: str) -> str:
        """Return a short path, because the address of a socket is limited to 108 bytes."""
        return f"/proc/self/fd/{self._directory}/{name}"

    def connect(self, name: str) -> bool:
        """Connect to another inbox, unless that has been done. Return False if nobody listens there."""
        if name not in self._outgoing:
            with contextlib.suppress(FileNotFoundError, ConnectionError), contextlib.ExitStack() as on_error:
                connection = on_error.enter_context(_new_socket())
                connection.connect(self._address(name))
                on_error.pop_all()
                self._outgoing[name] = connection
        return name in self._outgoing

    def send(self, name: str, label: str, descriptor: int) -> None:
        """Put a duplicate of `descriptor` into a connected inbox. Raises `OSError` if that is full for now."""
        with contextlib.suppress(ConnectionError):  # its process has ended
            socket.send_fds(self._outgoing[name], [label.encode()], [descriptor])

    def disconnect(self, name: str) -> None:
        if name in self._outgoing:
            self._outgoing.pop(name).close()

    def receive(self) -> Iterator[tuple[str, int]]:
        """Yield the labels and descriptors that have arrived, in each sender's order. Each is closed afterwards."""
        with contextlib.suppress(BlockingIOError):
            while True:
                self._incoming.append(self._listener.accept()[0])
                self._incoming[-1].setblocking(False)
        for connection in [*self._incoming]:
            with contextlib.suppress(BlockingIOError):
                while (message := socket.recv_fds(connection, _MAX_LABEL_BYTES, 1))[0]:
                    for descriptor in message[1]:
                        try:
                            yield message[0].decode(), descriptor
                        finally:
                            os.close(descriptor)
                self._incoming.remove(connection)  # its sender has ended
                connection.close()

    def close(self) -> None:
        for connection in (self._listener, *self._incoming, *self._outgoing.values()):
            connection.close()
        os.close(self._directory)


def _new_socket() -> socket.socket:
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    connection.setblocking(False)
    return connection
