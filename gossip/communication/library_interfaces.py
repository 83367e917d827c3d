"""The network interfaces that gloo, NCCL and UCX choose, according to their variables and configuration files."""

import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

GLOO, NCCL, UCX = "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME", "UCX_NET_DEVICES"
_INI_ENTRY = re.compile(r"(?P<name>[^;#=:][^=:]*?)\s*[=:]\s*(?P<value>.*?)(\s+;.*)?")
_UCX_CONDITIONS = ("CPU vendor", "CPU model", "Product name")


def setting(variable: str) -> str:
    """Return a variable's value in the environment, or else in its library's configuration files, or else ""."""
    if value := os.environ.get(variable):
        return value
    if variable.startswith("NCCL_"):  # the first assignment wins
        user_file = os.environ.get("NCCL_CONF_FILE") or Path("~/.nccl.conf").expanduser()
        return next((value for name, value in _read_nccl([user_file, "/etc/nccl.conf"]) if name == variable), "")
    if variable.startswith("UCX_"):  # the last one wins
        folders = ["/etc/ucx", os.environ.get("HOME"), os.environ.get("UCX_CONFIG_DIR"), "."]
        return dict(_read_ucx(Path(one, "ucx.conf") for one in folders if one)).get(variable, "")
    return ""


def _read_lines(path: Path | str) -> list[str]:
    try:
        return [line.strip() for line in Path(path).read_text("utf-8-sig", errors="replace").splitlines()]
    except OSError:  # the library cannot read it either
        return []


def _read_nccl(paths: Iterable[Path | str]) -> Iterator[tuple[str, str]]:
    for line in (line for path in paths for line in _read_lines(path)):
        name, _, value = line.partition("=")
        yield name.strip(), value.strip()


def _read_ucx(paths: Iterable[Path]) -> Iterator[tuple[str, str]]:
    """Yield the entries of these INI files, except those that follow a condition on the hardware in their section."""
    for path in paths:
        is_conditional = False
        for line in _read_lines(path):
            if line.startswith("["):
                is_conditional = False
            elif entry := _INI_ENTRY.fullmatch(line):
                is_conditional |= entry["name"] in _UCX_CONDITIONS
                if not is_conditional:
                    yield entry["name"], entry["value"]


def device_of(interface: str) -> str:
    """Return the device of an alias such as eth0:1. NCCL and UCX know only devices, and take their first address."""
    return interface.partition(":")[0]


def bound_addresses(interface: str, interfaces: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the addresses at which the libraries listen if `interface` is given to those that select none.

    Args:
        interfaces: the addresses of each interface, in the order of the operating system.
    """
    device = device_of(interface)
    of_nccl = _match_nccl(setting(NCCL) or f"={device}", interfaces)
    ucx_devices = setting(UCX)
    of_ucx = [device] if ucx_devices in ("", "all") else _match_list(ucx_devices, interfaces)
    choices = [
        ((setting(GLOO) or interface).split(","), False),
        (of_nccl, setting("NCCL_SOCKET_FAMILY") == "AF_INET6"),
        (of_ucx, setting("UCX_TCP_AF_PRIO").startswith("inet6")),
    ]
    addresses: list[str] = []
    for names, prefers_ipv6 in choices:
        for name in names:
            found = interfaces.get(name, ())
            addresses += ([one for one in found if prefers_ipv6 and ":" in one] or found)[:1]
    return addresses


def _match_nccl(pattern: str, names: Iterable[str]) -> list[str]:
    """NCCL's entries are prefixes, unless the list begins with "=". It takes what follows a colon for a port."""
    excludes, pattern = pattern.startswith("^"), pattern.removeprefix("^")
    entries = tuple(device_of(entry) for entry in pattern.removeprefix("=").split(",") if entry)
    return [
        name for name in names if (name in entries if pattern.startswith("=") else name.startswith(entries)) != excludes
    ]


def _match_list(pattern: str, names: Iterable[str]) -> list[str]:
    entries = pattern.removeprefix("^").split(",")
    return [name for name in names if name == device_of(name) and (name in entries) != pattern.startswith("^")]
