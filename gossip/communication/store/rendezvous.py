"""Rendezvous of the workers of a job through torchrun's store.

Which workers share a host is found automatically. Rank 0 chooses an unguessable name for the job directories; workers
that see the same directory of that name are on the same host.
"""

from __future__ import annotations

import contextlib
import fcntl
import ipaddress
import os
import secrets
import socket
import struct
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torch._C._distributed_c10d import Store

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.store.signed_records import Records
from gosgd.utils.errors import UserError

_RUNNING = "gosgd/open"
"""Store key, followed by the number of the exchange in the program, that holds the key prefix of the running job: a
restarted worker joins it."""
_SIOCGIFADDR = 0x8915
_ELSEWHERE = {socket.AF_INET: "192.0.2.1", socket.AF_INET6: "2001:db8::1"}
"""Addresses in other networks, which nobody has: they are reserved for documentation."""
PATIENCE_S = 300.0
"""Time that workers wait for each other at the start."""


@dataclass(frozen=True)
class Hosts:
    """The hosts of a job, and signed values that they exchange through torchrun's store.

    Attributes:
        store: shared by all workers.
        key: of the job, see `gosgd.gossip.communication.store.signed_records`.
        prefix: of the job's keys in the store.
        ranks: of the workers that started on each host.
        local_ranks: ranks of the workers that started on this host.
        elastic: whether hosts join and leave while the job runs, each with a run directory of its own. Then every host
            evaluates, and one worker of every host ends with the consensus model.
        interface: the only network interface that carries weights; with None, UCX uses all interfaces.
    """

    store: Store
    key: bytes
    prefix: str
    ranks: Sequence[Sequence[int]]
    local_ranks: Sequence[int]
    elastic: bool = False
    interface: str | None = None

    def put(self, name: str, value: Any) -> None:
        """Write a value for the other hosts."""
        Records(self.store, self.key).put(f"{self.prefix}/{name}", value)

    def get(self, name: str, timeout_s: float) -> Any:
        """Wait for a value of another host.

        Raises:
            TimeoutError: no host has written it.
        """
        return Records(self.store, self.key).get(f"{self.prefix}/{name}", timeout_s)

    def leaders(self) -> list[int]:
        """The lowest rank of every host."""
        return [min(ranks) for ranks in self.ranks]

    def next_generation(self, rank: int) -> int:
        """Register the calling process as the next member on `rank`; returns its generation.

        From now on restarted workers find this job.
        """
        earlier = int(self.store.add(f"{self.prefix}/lives/{rank}", 1)) - 1
        self.mark_running()
        return earlier

    def mark_running(self) -> None:
        """Let workers that torchrun restarts find this job."""
        Records(self.store, self.key).put(_running(self.prefix), self.prefix)

    def skip_generations(self, rank: int, first: int) -> None:
        """Give the next member on `rank` at least the generation `first`, because other hosts have used the rank."""
        self.store.add(f"{self.prefix}/lives/{rank}", max(0, first - self.generation_count(rank)))

    def generation_count(self, rank: int) -> int:
        """Number of members that there have been on a rank so far."""
        return int(self.store.add(f"{self.prefix}/lives/{rank}", 0))

    def has(self, name: str) -> bool:
        """Whether a value has been written."""
        return bool(self.store.check([f"{self.prefix}/{name}"]))


def group_by_host(store: Store, key: bytes, attempt: str, rank: int, workers: int) -> tuple[ShmDirectory, Hosts]:
    """Wait for all workers and group them by host.

    Args:
        store: shared by all workers.
        attempt: key prefix for this start of the workers; its last part is the number of the exchange in the program.
        workers: M.

    Raises:
        TimeoutError: a worker is missing or has another secret.
    """
    records = Records(store, key)
    prefix = attempt
    if store.check([_running(attempt)]):
        prefix = records.get(_running(attempt), PATIENCE_S)
    elif rank == 0:
        records.put(f"{prefix}/directory", secrets.token_hex(12))
    name = f"{prefix}/host/{rank}"
    try:
        token = records.get(f"{prefix}/directory", PATIENCE_S)
    except TimeoutError:
        store.set(name, "")  # an invalid record ends the wait of the other workers, too
        raise
    directory = ShmDirectory.find_or_create(token, workers, workers)
    records.put(name, directory.host())
    try:
        hosts = [records.get(f"{prefix}/host/{other}", PATIENCE_S) for other in range(workers)]
    except TimeoutError:
        directory.release()
        raise
    groups = [[other for other in range(workers) if hosts[other] == host] for host in dict.fromkeys(hosts)]
    here = next(group for group in groups if rank in group)
    return directory, Hosts(store, key, prefix, groups, here)


def _running(prefix: str) -> str:
    return f"{_RUNNING}/{prefix.rpartition('/')[2]}"


def interface(address: str) -> str | None:
    """The network interface that leads to an address; None if it is unknown."""
    return _interfaces().get(_own_address_towards(address) or "")


def listening_address(hosts: Hosts) -> str:
    """Return the address of this host on the job's interface, or else the one that leads to MASTER_ADDR.

    Raises:
        UserError: there is none.
    """
    for address, name in _interfaces().items():
        if name == hosts.interface and not address.startswith("fe80:"):  # only valid with the name of an interface
            return address
    master = os.environ.get("MASTER_ADDR", "127.0.0.1")
    mine = _own_address_towards(master)
    if mine is None:
        raise UserError(
            f"got MASTER_ADDR={master}, which this host cannot resolve or has no route to; set it to an IP address of"
            " the first host that all hosts can reach"
        )
    return mine


def _own_address_towards(address: str) -> str | None:
    for family, elsewhere in _ELSEWHERE.items():
        with contextlib.suppress(OSError):
            mine = _source(family, address)
            if ipaddress.ip_address(mine).is_loopback and not address.startswith(("127.", "::1")):
                mine = _source(family, elsewhere)  # a name of this host, which only here is the loopback interface
            return mine
    return None


def _source(family: int, address: str) -> str:
    """The address of this host from which it connects to another one."""
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((address, 9))  # connecting a datagram socket sends nothing
        return str(probe.getsockname()[0])


def _interfaces() -> dict[str, str]:
    """The interface of each address of this host; of several IPv4 addresses of an interface only the first."""
    found = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            with contextlib.suppress(OSError):
                answer = fcntl.ioctl(probe.fileno(), _SIOCGIFADDR, struct.pack("256s", name.encode()[:15]))
                found[socket.inet_ntoa(answer[20:24])] = name
    with contextlib.suppress(OSError):  # no IPv6
        for line in Path("/proc/net/if_inet6").read_text().splitlines():
            address, *_, name = line.split()
            found[str(ipaddress.ip_address(bytes.fromhex(address)))] = name
    return found
