"""A WireGuard tunnel between emulated hosts. Needs the commands `wireguard-go` and `wg`."""

import contextlib
import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks.common.network_namespaces import Network

_PORT = 51820
_MTU = 1280
_HEADERS = 42
"""Bytes of the Ethernet, IP and UDP headers of a datagram."""


def why_none() -> str:
    """Return why there can be no tunnel, or an empty string if there can."""
    if shutil.which("wireguard-go") and shutil.which("wg"):
        return ""
    return "a tunnel needs the commands wireguard-go and wg (apt install wireguard-go wireguard-tools)"


def _run(*command: str, text: str = "") -> str:
    return subprocess.run(command, input=text, check=True, capture_output=True, text=True).stdout.strip()


class Tunnel:
    """Connects every host of a network with every other one.

    Attributes:
        addresses: of the hosts in the tunnel.
    """

    def __init__(self, net: Network, stack: contextlib.ExitStack) -> None:
        self._net = net
        # All hosts keep their control sockets in one folder, so their interfaces need different names.
        self._interfaces = [f"{name}w" for name in net.names]
        self.addresses = [f"10.78.0.{host + 1}" for host in range(len(net.names))]
        keys = [_run("wg", "genkey") for _ in net.names]
        public_keys = [_run("wg", "pubkey", text=key) for key in keys]
        for host, interface in enumerate(self._interfaces):
            self._start(host, stack)
            settings = ["listen-port", str(_PORT), "private-key", "/dev/stdin"]
            for other, public in enumerate(public_keys):
                if other != host:
                    settings += ["peer", public, "endpoint", f"{net.addresses[other]}:{_PORT}"]
                    settings += ["allowed-ips", self.addresses[other]]
            _run(*net.inside(host), "wg", "set", interface, *settings, text=keys[host])
            _run(*net.inside(host), "ip", "addr", "add", f"{self.addresses[host]}/24", "dev", interface)
            _run(*net.inside(host), "ip", "link", "set", interface, "mtu", str(_MTU), "up")

    def _start(self, host: int, stack: contextlib.ExitStack) -> None:
        interface = self._interfaces[host]
        command = [*self._net.inside(host), "wireguard-go", "--foreground", interface]
        quiet = subprocess.DEVNULL
        process = subprocess.Popen(command, stdout=quiet, stderr=quiet, env=os.environ | {"LOG_LEVEL": "silent"})
        stack.callback(process.wait)
        stack.callback(process.terminate)
        while not Path(f"/var/run/wireguard/{interface}.sock").exists():
            if process.poll() is not None:
                raise RuntimeError(f"{' '.join(command)} has ended with exit code {process.returncode}")
            time.sleep(0.02)

    def sent_bytes(self, host: int) -> dict[str, int]:
        """Return the bytes that a host has sent on its real interface, as WireGuard's datagrams and otherwise."""
        inside = self._net.inside(host)
        (link,) = json.loads(_run(*inside, "ip", "-json", "-statistics", "link", "show", "eth0"))
        peers = _run(*inside, "wg", "show", self._interfaces[host], "transfer").splitlines()
        protocols = _run(*inside, "cat", "/proc/net/snmp").splitlines()
        names, counts = (line.split() for line in protocols if line.startswith("Udp:"))
        datagrams = int(counts[names.index("OutDatagrams")])
        in_tunnel = sum(int(peer.split()[2]) for peer in peers) + _HEADERS * datagrams
        return {"in_tunnel": in_tunnel, "outside": link["stats64"]["tx"]["bytes"] - in_tunnel}


@contextlib.contextmanager
def tunnel(net: Network) -> Iterator[Tunnel]:
    """Create a tunnel and remove it at the end."""
    with contextlib.ExitStack() as stack:
        yield Tunnel(net, stack)
