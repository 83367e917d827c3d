"""A `TCPStore` server bound to a single address, and a client that adds timeouts and reconnection."""

import contextlib
import ctypes
import errno
import ipaddress
import socket
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path

import torch
from torch.distributed import Store, TCPStore

from gosgd.gossip.communication.network import serve_store
from gosgd.gossip.communication.store.time_limit import call_with_timeout
from gosgd.launch.rendezvous.address import Address
from gosgd.utils.errors import UserError

CONNECT_TIMEOUT_S = 2.0
_RESPONSE_TIMEOUT_S = 10.0
_MAX_DNS_LOOKUPS = 4
"""Timeouts are extended by the duration of this many reverse DNS lookups. `TCPStore` does a blocking lookup at both
ends of each new connection, and a client may also have to wait for another client's lookups."""
_LOG_LEVEL_FATAL = 3


class StoreLostError(Exception):
    """The rendezvous store is unreachable or unresponsive."""


class AddressTakenError(UserError):
    """The address belongs to another host, or its port is already in use."""


@contextlib.contextmanager
def serve(address: Address) -> Iterator[None]:
    """Run a `TCPStore` server, bound only to `address`, while the context is active.

    Raises:
        AddressTakenError: the IP address is not this host's, or the port is in use.
        UserError: the host name cannot be resolved, or binding to the port is not permitted.
    """
    _silence_c10d()
    try:
        bound_ip = str(socket.getaddrinfo(*address, type=socket.SOCK_STREAM)[0][4][0])
        if ipaddress.ip_address(bound_ip).is_loopback and address.host not in (bound_ip, "localhost"):
            raise UserError(
                f"got {address}, whose name resolves to {bound_ip} on this host; expected an address that other hosts"
                " can reach (ip -brief address lists them)"
            )
        store = serve_store(bound_ip, address.port)
    except (OSError, UnicodeError) as error:
        error_code = getattr(error, "errno", None)
        if error_code == errno.EADDRINUSE:
            raise AddressTakenError(f"got {address}, whose port is in use; expected a free port") from None
        if error_code == errno.EADDRNOTAVAIL:
            raise AddressTakenError(
                f"got {address}, expected an address of this host (`ip -brief address` lists them)"
            ) from None
        raise UserError(f"got {address}, at which this host cannot listen ({_describe_socket_error(error)})") from None
    try:
        yield
    finally:
        del store  # stops the server thread


class StoreClient:
    """A `TCPStore` client that reconnects after a failure."""

    def __init__(self, address: Address) -> None:
        _silence_c10d()
        self.address = address
        self._store: Store | None = None
        self._dns_allowance_s: float | None = None

    def use[Result](self, callback: Callable[[Store], Result]) -> Result:
        """Call a function with the store, and return its result.

        Most `TCPStore` operations have no timeout and block for minutes after a network failure. The function
        therefore runs in a separate thread, which is abandoned along with its connection on timeout.

        Raises:
            StoreLostError: there is no connection, or no answer in time.
        """
        connection, self._store = self._store, None
        host = self._probe_connection() if connection is None else self.address.host
        dns_time_s = self._dns_allowance_s or 0.0

        def connect_and_call() -> tuple[Store, Result]:
            store = connection
            if store is None:
                store = TCPStore(host, self.address.port, timeout=timedelta(seconds=CONNECT_TIMEOUT_S + dns_time_s))
            return store, callback(store)

        timeout_s = _RESPONSE_TIMEOUT_S + dns_time_s
        try:
            self._store, result = call_with_timeout(
                timeout_s, connect_and_call, StoreLostError(f"no answer within {timeout_s:.0f} s")
            )
        except RuntimeError as error:  # base class of torch's network and store errors
            raise StoreLostError("the connection has failed") from error
        return result

    def _probe_connection(self) -> str:
        """Connect with a plain socket and return the server's IP. Unlike `TCPStore`, this reports why it failed."""
        try:
            with socket.create_connection(self.address, CONNECT_TIMEOUT_S) as probe:
                peer_address, local_address = probe.getpeername(), probe.getsockname()
        except (OSError, UnicodeError) as error:
            raise StoreLostError(_describe_socket_error(error)) from None
        if self._dns_allowance_s is None:
            self._dns_allowance_s = _MAX_DNS_LOOKUPS * max(
                _time_reverse_dns(peer_address), _time_reverse_dns(local_address)
            )
        return str(peer_address[0])


def _time_reverse_dns(sockaddr: tuple[str, int]) -> float:
    """Measure the duration of a reverse DNS lookup in seconds."""
    start_time = time.monotonic()
    with contextlib.suppress(OSError):
        socket.getnameinfo(sockaddr, socket.NI_NUMERICSERV)
    return time.monotonic() - start_time


def _describe_socket_error(error: Exception) -> str:
    return str(getattr(error, "strerror", None) or error).partition(" (while")[0].lower()


def _silence_c10d() -> None:
    """Hide the C++ stack traces that torch prints for every failed connection; the launcher reports it in one line.

    TORCH_CPP_LOG_LEVEL is not used, because torch reads it only at import time and workers would inherit it.
    """
    with contextlib.suppress(OSError, ValueError):  # this PyTorch build lacks the library or the flag
        library = ctypes.CDLL(str(Path(torch.__file__).parent / "lib" / "libc10.so"))
        ctypes.c_int.in_dll(library, "FLAGS_caffe2_log_level").value = _LOG_LEVEL_FATAL
