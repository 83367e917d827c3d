"""Free ports for servers in tests."""

import contextlib
import socket
from collections.abc import Iterator


@contextlib.contextmanager
def free_port() -> Iterator[int]:
    """Reserve a free port until the end of the `with` block.

    A socket holds the port without listening, so servers that set SO_REUSEADDR, like torch's store, can still bind it.
    The port is reserved on all interfaces: gloo listens on the external address, and the store needs it on every one.
    """
    with socket.socket() as held:
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(("", 0))
        yield held.getsockname()[1]
