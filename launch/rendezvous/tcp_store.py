"""Serves torch's `TCPStore` at one address, and uses it with time limits."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import ipaddress
import socket
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import TypeVar

import torch
from torch._C._distributed_c10d import Store, TCPStore

from gosgd.gossip.communication.store.time_limit import call_within
from gosgd.launch.rendezvous.address import Address
from gosgd.utils.errors import UserError

CONNECT_S = 2.0
"""Time in which the host of the store must accept a connection."""
_ANSWER_S = 10.0
_LOOKUPS = 4
"""Lookups of a name that an answer may wait for. torch makes one at each end of every connection, for its log, and
has no option against it. The server answers nobody meanwhile, so those for another new client count too."""
_ONLY_FATAL_ERRORS = 3

Result = TypeVar("Result")


class StoreLostError(Exception):
    """The store cannot be reached, or does not answer. The text is the reason."""


class AddressTakenError(UserError):
    """An address belongs to another host, or another process listens at it."""


@contextlib.contextmanager
def serve(address: Address) -> Iterator[None]:
    """Serve a store in a thread, until the end of the block. It listens at this address only.

    Raises:
        AddressTakenError: another host or another process has the address.
        UserError: the name is unknown, or the port is not permitted.
    """
    _silence_c10d()
    try:
        family, *_, place = socket.getaddrinfo(*address, type=socket.SOCK_STREAM)[0]
        listener = socket.create_server(place, family=family)
    except (OSError, UnicodeError) as error:
        number = getattr(error, "errno", None)
        if number == errno.EADDRINUSE:
            raise AddressTakenError(f"got {address}, whose port is in use; expected a free port") from None
        if number == errno.EADDRNOTAVAIL:
            raise AddressTakenError(
                f"got {address}, expected an address of this host (`ip -brief address` lists them)"
            ) from None
        raise UserError(f"got {address}, at which this host cannot listen ({_reason(error)})") from None
    bound = str(place[0])
    if ipaddress.ip_address(bound).is_loopback and address.host not in (bound, "localhost"):
        listener.close()
        raise UserError(
            f"got {address}, whose name resolves to {bound} on this host; expected an address that other hosts can"
            " reach (ip -brief address lists them)"
        )
    # Given only a port, the store would listen on all interfaces.
    store = TCPStore(bound, address.port, is_master=True, master_listen_fd=listener.detach())
    try:
        yield
    finally:
        del store  # this ends its thread


class StoreClient:
    """A connection to a store, which is opened again after it has failed."""

    def __init__(self, address: Address) -> None:
        _silence_c10d()
        self.address = address
        self._store: Store | None = None
        self._lookups_s: float | None = None

    def use(self, operations: Callable[[Store], Result]) -> Result:
        """Call a function with the store, and return its result.

        Most operations of `TCPStore` have no time limit: after a cut link they wait for many minutes. Therefore the
        function runs in a thread of its own, which is left behind with its connection if it does not return.

        Raises:
            StoreLostError: there is no connection, or no answer in time.
        """
        connection, self._store = self._store, None
        host = self._probe() if connection is None else self.address.host
        lookups_s = self._lookups_s or 0.0

        def run() -> tuple[Store, Result]:
            store = connection
            if store is None:
                store = TCPStore(host, self.address.port, timeout=timedelta(seconds=CONNECT_S + lookups_s))
            return store, operations(store)

        limit_s = _ANSWER_S + lookups_s
        try:
            self._store, result = call_within(limit_s, run, StoreLostError(f"no answer within {limit_s:.0f} s"))
        except RuntimeError as error:  # torch's errors of the network and of the store
            raise StoreLostError("the connection has failed") from error
        return result

    def _probe(self) -> str:
        """Return the numeric address of the store. torch would try to connect again and again, and not tell the reason.

        Raises:
            StoreLostError: it accepts no connection.
        """
        try:
            with socket.create_connection(self.address, CONNECT_S) as probe:
                there, here = probe.getpeername(), probe.getsockname()
        except (OSError, UnicodeError) as error:
            raise StoreLostError(_reason(error)) from None
        if self._lookups_s is None:
            self._lookups_s = _LOOKUPS * max(_time_lookup(there), _time_lookup(here))
        return str(there[0])


def _time_lookup(place: tuple[str, int]) -> float:
    """Return the seconds that the resolver needs for the name of a numeric address."""
    start_time = time.monotonic()
    with contextlib.suppress(OSError):
        socket.getnameinfo(place, socket.NI_NUMERICSERV)
    return time.monotonic() - start_time


def _reason(error: Exception) -> str:
    return str(getattr(error, "strerror", None) or error).partition(" (while")[0].lower()


def _silence_c10d() -> None:
    """Hide the C++ stack traces that torch prints for every failed connection; the launcher reports it in one line.

    This has the effect of TORCH_CPP_LOG_LEVEL, which torch reads only at its import and which workers would inherit.
    """
    with contextlib.suppress(OSError, ValueError):  # a build without this library or this variable
        library = ctypes.CDLL(str(Path(torch.__file__).parent / "lib" / "libc10.so"))
        ctypes.c_int.in_dll(library, "FLAGS_caffe2_log_level").value = _ONLY_FATAL_ERRORS
