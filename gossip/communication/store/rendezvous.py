"""Worker rendezvous through torchrun's store.

Co-located workers are detected automatically. Rank 0 picks an unguessable name for the shared-memory directory, and
workers that see the same directory under that name are on the same host.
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

from torch.distributed import Store

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.store.signed_records import Records
from gosgd.utils.errors import UserError

_RUNNING_JOB_KEY = "gosgd/open"
"""Store key under which restarted workers find the running job's key prefix. Each `Exchange` object has a subkey."""
_SIOCGIFADDR = 0x8915  # ioctl request that returns an interface's IPv4 address
_ROUTE_PROBE_ADDRESSES = {socket.AF_INET: "192.0.2.1", socket.AF_INET6: "2001:db8::1"}
"""Unassigned addresses (reserved for documentation) that are used to look up the default route."""
RENDEZVOUS_TIMEOUT_S = 300.0
"""Timeout for all workers to arrive at the start-up rendezvous."""


@dataclass(frozen=True)
class Hosts:
    """A job's host topology, with access to the signed values that hosts exchange through the store.

    Attributes:
        key: the job's signing key; see `gosgd.gossip.communication.store.signed_records`.
        prefix: prefix of the job's store keys.
        ranks: initial ranks on each host.
        local_ranks: initial ranks on this host.
        elastic: whether hosts may join and leave during training. If so, each host has its own run directory, runs its
            own evaluations, and has one worker that receives the final consensus model.
        interface: network interface for weight transfers. If None, UCX uses all interfaces.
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
        """Wait for a value written by any host, and return it. Raises `TimeoutError` if it does not arrive."""
        return Records(self.store, self.key).get(f"{self.prefix}/{name}", timeout_s)

    def lowest_ranks(self) -> list[int]:
        """The lowest rank of every host."""
        return [min(ranks) for ranks in self.ranks]

    def next_generation(self, rank: int) -> int:
        """Count a new process for `rank` and return its restart count. Also lets restarted workers find the job."""
        generation = int(self.store.add(f"{self.prefix}/lives/{rank}", 1)) - 1
        self.mark_running()
        return generation

    def mark_running(self) -> None:
        """Publish the job's key prefix, so that workers restarted by torchrun can rejoin."""
        Records(self.store, self.key).put(_running_job_key(self.prefix), self.prefix)

    def skip_generations(self, rank: int, first: int) -> None:
        """Raise a rank's restart counter to at least `first`, so that worker ids used on other hosts are not reused."""
        self.store.add(f"{self.prefix}/lives/{rank}", max(0, first - self.generation_count(rank)))

    def generation_count(self, rank: int) -> int:
        """Return the number of processes that have held a rank so far."""
        return int(self.store.add(f"{self.prefix}/lives/{rank}", 0))

    def has(self, name: str) -> bool:
        return bool(self.store.check([f"{self.prefix}/{name}"]))


def group_by_host(store: Store, key: bytes, attempt: str, rank: int, workers: int) -> tuple[ShmDirectory, Hosts]:
    """Wait for all workers and group them by host.

    Args:
        attempt: store key prefix for this launch attempt. It ends in `/N` for the program's Nth `Exchange` object.

    Raises:
        TimeoutError: a worker is missing or uses a different secret.
    """
    records = Records(store, key)
    prefix = attempt
    if store.check([_running_job_key(attempt)]):
        prefix = records.get(_running_job_key(attempt), RENDEZVOUS_TIMEOUT_S)
    elif rank == 0:
        records.put(f"{prefix}/directory", secrets.token_hex(12))
    host_key = f"{prefix}/host/{rank}"
    try:
        token = records.get(f"{prefix}/directory", RENDEZVOUS_TIMEOUT_S)
    except TimeoutError:
        store.set(host_key, "")  # the empty value tells the other workers that this worker has timed out
        raise
    directory = ShmDirectory.find_or_create(token, workers, workers)
    records.put(host_key, directory.host())
    try:
        host_ids = [records.get(f"{prefix}/host/{other}", RENDEZVOUS_TIMEOUT_S) for other in range(workers)]
    except TimeoutError:
        directory.release()
        raise
    rank_groups = [[other for other in range(workers) if host_ids[other] == host] for host in dict.fromkeys(host_ids)]
    local_ranks = next(group for group in rank_groups if rank in group)
    return directory, Hosts(store, key, prefix, rank_groups, local_ranks)


def _running_job_key(prefix: str) -> str:
    return f"{_RUNNING_JOB_KEY}/{prefix.rpartition('/')[2]}"


def interface_for_address(address: str) -> str | None:
    """Return the network interface that routes to an address, or None if it is unknown."""
    return _interfaces_by_ip().get(_local_address_for(address) or "")


def listening_address(hosts: Hosts) -> str:
    """Return this host's IP address on the job's interface, or else on the route to MASTER_ADDR.

    Raises:
        UserError: MASTER_ADDR cannot be resolved or has no route.
    """
    for address, name in _interfaces_by_ip().items():
        if name == hosts.interface and not address.startswith("fe80:"):  # link-local IPv6 needs a scope id
            return address
    master_addr = os.environ.get("MASTER_ADDR", "127.0.0.1")
    local_ip = _local_address_for(master_addr)
    if local_ip is None:
        raise UserError(
            f"got MASTER_ADDR={master_addr}, which this host cannot resolve or has no route to; set it to an IP"
            " address of the first host that all hosts can reach"
        )
    return local_ip


def _local_address_for(address: str) -> str | None:
    for family, probe_address in _ROUTE_PROBE_ADDRESSES.items():
        with contextlib.suppress(OSError):
            local_ip = _source_address(family, address)
            if ipaddress.ip_address(local_ip).is_loopback and not address.startswith(("127.", "::1")):
                # This host's own name resolved to loopback, so use the address of the default route instead.
                local_ip = _source_address(family, probe_address)
            return local_ip
    return None


def _source_address(family: int, address: str) -> str:
    """Return the local IP address that the kernel would use to reach `address`."""
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((address, 9))  # connecting a datagram socket sends nothing
        return str(probe.getsockname()[0])


def _interfaces_by_ip() -> dict[str, str]:
    """Map this host's IP addresses to interface names. Only each interface's primary IPv4 address is included."""
    interface_by_ip = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            with contextlib.suppress(OSError):
                response = fcntl.ioctl(probe.fileno(), _SIOCGIFADDR, struct.pack("256s", name.encode()[:15]))
                interface_by_ip[socket.inet_ntoa(response[20:24])] = name
    with contextlib.suppress(OSError):  # no IPv6
        for line in Path("/proc/net/if_inet6").read_text().splitlines():
            address, *_, name = line.split()
            interface_by_ip[str(ipaddress.ip_address(bytes.fromhex(address)))] = name
    return interface_by_ip
