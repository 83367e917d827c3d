"""The one IP address at which a process listens, and the functions that bind sockets, stores and libraries to it.

That address is `LOOPBACK` in a job on one machine, and `host_address(...)` in a job on several.
"""

import contextlib
import errno
import ipaddress
import os
import socket
from collections.abc import Sequence
from typing import Any

import psutil
from torch.distributed import TCPStore

from gosgd.gossip.communication.library_interfaces import GLOO, NCCL, UCX, bound_addresses, device_of, setting
from gosgd.utils.checks import Checks
from gosgd.utils.errors import UserError

LOOPBACK = "127.0.0.1"
_LOOPBACK_INTERFACE = "lo"
_BEYOND_DEFAULT_ROUTE = ("192.0.2.1", "2001:db8::1")
"""Unassigned addresses (reserved for documentation) that are used to look up the default route."""


# ---- listening


def listen(address: str, port: int = 0) -> socket.socket:
    """Open a TCP socket that accepts connections only at the IP address `address`."""
    family, *_, socket_address = socket.getaddrinfo(address, port, type=socket.SOCK_STREAM)[0]
    return socket.create_server(socket_address, family=family, backlog=socket.SOMAXCONN)


def serve_store(address: str, port: int = 0, **options: Any) -> TCPStore:
    """Start a `TCPStore` server at `address`. Without a bound socket, torch would listen on all interfaces."""
    try:
        listener = listen(address, port)
    except OSError as error:
        if error.errno != errno.EADDRINUSE or not options.get("multi_tenant"):
            raise
        # torch shares the server if this process runs it, as after `init_process_group`, and fails otherwise.
        return TCPStore(address, port, is_master=True, **options)
    port = listener.getsockname()[1]
    return TCPStore(address, port, is_master=True, master_listen_fd=listener.detach(), **options)


def bind_gloo(address: str) -> None:
    """Make new gloo groups listen on the interface of `address`, unless an interface is selected already."""
    os.environ.setdefault("GLOO_SOCKET_IFNAME", interface_of(address))


def gloo_address(address: str) -> str:
    """Return where a gloo group that is given an address listens: GLOO_SOCKET_IFNAME takes priority over loopback.

    That variable connects the workers of containers that share a host's memory, but not its loopback interface.
    """
    selected = _interfaces().get(os.environ.get("GLOO_SOCKET_IFNAME", "").partition(",")[0])
    return selected[0] if selected and address == LOOPBACK else address


def bind_nccl(address: str) -> None:
    """Like `bind_gloo`. NCCL reads its variable only once, so all groups of a process use the same interface."""
    os.environ[NCCL] = setting(NCCL) or f"={device_of(interface_of(address))}"  # without "=", eth1 also selects eth10


# ---- choosing the address


def resolve(host: str) -> str:
    """Return the IP address at which the hosts of a job reach `host`, preferring IPv4.

    Raises:
        UserError: the name cannot be resolved.
    """
    try:
        entries = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        raise UserError(
            f"got the host {host}, which this host cannot resolve; expected a name or an IP address that all hosts know"
        ) from None
    address = min((_parse(str(entry[4][0])) for entry in entries), key=lambda found: found.version)
    if address.is_unspecified:  # Linux connects 0.0.0.0 to this machine
        return LOOPBACK
    if address.is_loopback and not _means_loopback(host):
        # Debian maps a host's own name to 127.0.1.1, where no other host would reach it.
        if selected := _selected_interfaces():
            return _interfaces()[selected[0]][0]
        for outside in _BEYOND_DEFAULT_ROUTE:
            with contextlib.suppress(OSError):
                return _source_address(outside)
    return str(address)


def address_towards(host: str) -> str:
    """Return the address of `host` if that is this host, and otherwise this host's address on the route to it.

    Raises:
        UserError: the name cannot be resolved, or there is no route.
    """
    address = resolve(host)
    if _parse(address).is_loopback or any(address in addresses for addresses in _interfaces().values()):
        return address
    try:
        return _source_address(address)
    except OSError:
        raise UserError(
            f"got the host {host}, to which this host has no route; expected an address that all hosts can reach"
        ) from None


def host_address(rendezvous_host: str) -> str:
    """Return this host's address in a multi-host job: on the interface that the user selected, or else on the route."""
    routed = address_towards(rendezvous_host)
    selected = _selected_interfaces()
    if not selected or interface_of(routed) == selected[0]:
        return routed
    return _interfaces()[selected[0]][0]


def interface_of(address: str) -> str:
    """Return the name of the network interface that has one of this host's addresses."""
    if _parse(address).is_loopback:
        return _LOOPBACK_INTERFACE
    return next(name for name, addresses in _interfaces().items() if address in addresses)


def _selected_interfaces() -> list[str]:
    """Return the interfaces, other than loopback, that the variables of gloo, NCCL and UCX name in full."""
    values = [setting(variable) for variable in (GLOO, NCCL, UCX)]
    names = [name for value in values if not value.startswith("^") for name in value.lstrip("=").split(",")]
    interfaces = _interfaces()
    return [name for name in names if interfaces.get(name) and name != _LOOPBACK_INTERFACE]


def _interfaces() -> dict[str, list[str]]:
    """Return the IP addresses of each interface. The first is the one that gloo, NCCL and UCX choose."""
    return {
        name: [entry.address for entry in entries if entry.family in (socket.AF_INET, socket.AF_INET6)]
        for name, entries in psutil.net_if_addrs().items()
    }


def _source_address(address: str) -> str:
    """Return the local IP address that the kernel would use to reach `address`."""
    family, *_, socket_address = socket.getaddrinfo(address, 9, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect(socket_address)  # connecting a datagram socket sends nothing
        return socket.getnameinfo(probe.getsockname(), socket.NI_NUMERICHOST)[0]  # keeps the scope of fe80::


def _means_loopback(host: str) -> bool:
    try:
        return _parse(host).is_loopback
    except ValueError:
        return "localhost" in host


# ---- public addresses


def check_private(public: Sequence[str], checks: Checks) -> None:
    """Fail the check `public_address` if a job would use any `public` addresses."""
    if public:
        checks.fail(
            "public_address",
            f"got the public address {', '.join(public)}, expected private ones, because weights travel unencrypted;"
            " start the job at an address in a private network or a VPN, or name such an interface in"
            " GLOO_SOCKET_IFNAME, and no other in NCCL_SOCKET_IFNAME, UCX_NET_DEVICES, nccl.conf or ucx.conf",
        )


def public_addresses(address: str) -> list[str]:
    """Return the public ones among the addresses that carry weights if this host listens at `address`."""
    of_libraries = bound_addresses(interface_of(address), _interfaces())
    return [found for found in dict.fromkeys([address, *of_libraries]) if is_public(found)]


def is_public(address: str) -> bool:
    """Return whether the internet routes an IP address. VPNs use private, carrier-grade NAT or unique-local ones."""
    parsed = _parse(address)
    return parsed.is_global and not getattr(parsed, "is_site_local", False)


def _parse(address: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Parse an IP address, and unwrap an IPv4 address that is written as IPv6, such as ::ffff:10.0.0.1."""
    parsed = ipaddress.ip_address(address)
    return getattr(parsed, "ipv4_mapped", None) or parsed
