"""Emulated hosts: network namespaces on a bridge, with configurable links. Needs root and `ip`."""

import contextlib
import ctypes
import os
import secrets
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

_CLONE_NEWNS = 0x20000
_CLONE_NEWNET = 0x40000000
_MS_REC = 0x4000
_MS_PRIVATE = 1 << 18
_LINK_EMULATOR = Path(__file__).parent / "link_emulator.py"


def why_none() -> str:
    """Return why network namespaces are unavailable, or an empty string if they work."""
    if not shutil.which("ip") or os.geteuid():
        return "network namespaces need the command ip, and root"
    name = f"gosgd-{secrets.token_hex(4)}"
    made = subprocess.run(["ip", "netns", "add", name], capture_output=True, text=True)
    if made.returncode:
        return f"network namespaces cannot be made here: {made.stderr.strip()}"
    subprocess.run(["ip", "netns", "del", name], check=True)
    return ""


def _ip(*arguments: str) -> None:
    subprocess.run(["ip", *arguments], check=True, capture_output=True)


class Network:
    """Network namespaces on a bridge.

    Args:
        hosts: number of hosts.

    Attributes:
        names: names of the namespaces; each has an interface `eth0`.
        addresses: IP addresses of the hosts.
    """

    def __init__(self, hosts: int) -> None:
        # Unique names: the kernel removes old interfaces with a delay.
        self._tag = f"g{secrets.token_hex(3)}"
        self._bridge = f"{self._tag}br"
        self._emulators: dict[int, subprocess.Popen[str]] = {}
        self.names = [f"{self._tag}h{host}" for host in range(hosts)]
        self.addresses = [f"10.77.0.{host + 1}" for host in range(hosts)]

    def make(self) -> None:
        """Create the namespaces and the bridge."""
        _ip("link", "add", self._bridge, "type", "bridge")
        _ip("link", "set", self._bridge, "up")
        for host, name in enumerate(self.names):
            _ip("netns", "add", name)
            _ip("link", "add", self._port(host), "type", "veth", "peer", "name", "eth0", "netns", name)
            _ip("link", "set", self._port(host), "master", self._bridge, "up")
            _ip("-n", name, "addr", "add", f"{self.addresses[host]}/24", "dev", "eth0")
            _ip("-n", name, "link", "set", "eth0", "up")
            _ip("-n", name, "link", "set", "lo", "up")

    def _port(self, host: int) -> str:
        return f"{self._tag}v{host}"

    def inside(self, host: int) -> list[str]:
        """Return the command prefix that runs a command on a host."""
        return ["ip", "netns", "exec", self.names[host]]

    def cut(self, host: int) -> None:
        """Disconnect a host from the network."""
        _ip("link", "set", self._port(host), "down")

    def mend(self, host: int) -> None:
        """Reconnect a host."""
        _ip("link", "set", self._port(host), "up")

    def shape(self, host: int, delay_ms: float = 0.0, loss: float = 0.0, mbits_per_s: float = 0.0) -> None:
        """Add delay and loss to the frames that a host sends, and limit its bandwidth. Call it once per host.

        Args:
            loss: fraction of the frames that are dropped.
        """
        rate = ["rate", f"{mbits_per_s:g}mbit"] if mbits_per_s else []
        netem = ["netem", "limit", "100000", "delay", f"{delay_ms:g}ms", "loss", f"{100 * loss:g}%", *rate]
        shaped = subprocess.run(
            [*self.inside(host), "tc", "qdisc", "replace", "dev", "eth0", "root", *netem], capture_output=True
        )
        if shaped.returncode == 0 and rate:
            back = ["netem", "limit", "100000", *rate]
            command = ["tc", "qdisc", "replace", "dev", self._port(host), "root", *back]
            subprocess.run(command, check=True, capture_output=True)
        if shaped.returncode:
            self.emulate(host, delay_ms / 1e3, loss, 1e6 * mbits_per_s)

    def limit(
        self, host: int, mbits_per_s: float, queue_ms: float, also_received: bool = False, burst_kb: int = 8
    ) -> None:
        """Limit the bandwidth of what a host sends, like a router that drops packets which would wait too long."""
        bucket = ["tbf", "rate", f"{mbits_per_s:g}mbit", "burst", f"{burst_kb}kb", "latency", f"{queue_ms:g}ms"]
        command = [*self.inside(host), "tc", "qdisc", "replace", "dev", "eth0", "root", *bucket]
        subprocess.run(command, check=True, capture_output=True)
        if also_received:
            command = ["tc", "qdisc", "replace", "dev", self._port(host), "root", *bucket]
            subprocess.run(command, check=True, capture_output=True)

    def use_cubic(self, host: int) -> None:
        """Give a host Linux's usual congestion control, whatever this machine's default is."""
        _ip("-n", self.names[host], "route", "replace", "10.77.0.0/24", "dev", "eth0", "congctl", "cubic")

    def emulate(self, host: int, *how: float) -> None:
        """Insert link_emulator.py with the arguments `how`. Unlike netem, it leaves the queues of `limit` in place."""
        outer = f"{self._tag}o{host}"
        inner = f"{self._tag}i{host}"
        _ip("link", "set", self._port(host), "nomaster")
        _ip("link", "add", outer, "type", "veth", "peer", "name", inner)
        _ip("link", "set", inner, "up")
        _ip("link", "set", outer, "master", self._bridge, "up")
        emulator = [sys.executable, "-S", str(_LINK_EMULATOR), self._port(host), inner, *map(str, how)]
        self._emulators[host] = running = subprocess.Popen(emulator, stdout=subprocess.PIPE, text=True)
        assert running.stdout is not None and running.stdout.readline()

    def remove(self) -> None:
        """Remove the namespaces and the bridge."""
        for host, emulator in self._emulators.items():
            emulator.kill()
            emulator.communicate()
            subprocess.run(["ip", "link", "del", f"{self._tag}o{host}"], capture_output=True)
        for name in self.names:
            subprocess.run(["ip", "netns", "del", name], capture_output=True)
        subprocess.run(["ip", "link", "del", self._bridge], capture_output=True)


@contextlib.contextmanager
def network(hosts: int) -> Iterator[Network]:
    """Create hosts on a bridge and remove them at the end."""
    made = Network(hosts)
    try:
        made.make()
        yield made
    finally:
        made.remove()


def move_to(namespace: str) -> None:
    """Move this thread, and threads that it starts later, to a network namespace with its own /sys."""
    libc = ctypes.CDLL(None, use_errno=True)

    def done(outcome: int) -> None:
        if outcome:
            raise OSError(ctypes.get_errno(), f"could not enter {namespace}")

    descriptor = os.open(f"/run/netns/{namespace}", os.O_RDONLY)
    done(libc.setns(descriptor, _CLONE_NEWNET))
    os.close(descriptor)
    done(libc.unshare(_CLONE_NEWNS))
    done(libc.mount(b"none", b"/", None, _MS_REC | _MS_PRIVATE, None))
    done(libc.mount(b"sysfs", b"/sys", b"sysfs", 0, None))
