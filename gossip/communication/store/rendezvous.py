"""Worker rendezvous through torchrun's store.

Co-located workers are detected automatically. Rank 0 picks an unguessable name for the shared-memory directory, and
workers that see the same directory under that name are on the same host.
"""

import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from torch.distributed import Store

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.network import LOOPBACK, public_addresses
from gosgd.gossip.communication.store.signed_records import Records

_RUNNING_JOB_KEY = "gosgd/open"
"""Store key under which restarted workers find the running job's key prefix. Each `Exchange` object has a subkey."""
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
        address: the IP address at which this host listens.
        public_addresses: the public addresses over which the initial hosts would send weights.
    """

    store: Store
    key: bytes
    prefix: str
    ranks: Sequence[Sequence[int]]
    local_ranks: Sequence[int]
    elastic: bool = False
    address: str = LOOPBACK
    public_addresses: Sequence[str] = ()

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


def group_by_host(
    store: Store, key: bytes, attempt: str, rank: int, workers: int, address: str = LOOPBACK
) -> tuple[ShmDirectory, Hosts]:
    """Wait for all workers and group them by host.

    Args:
        attempt: store key prefix for this launch attempt. It ends in `/N` for the program's Nth `Exchange` object.
        address: this host's address. The job uses loopback instead if all workers turn out to be there.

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
    own_addresses = {"listening": address, "public": public_addresses(address)}
    records.put(f"{prefix}/addresses/{rank}", own_addresses)
    records.put(host_key, directory.host())
    try:
        host_ids = [records.get(f"{prefix}/host/{other}", RENDEZVOUS_TIMEOUT_S) for other in range(workers)]
    except TimeoutError:
        directory.release()
        raise
    rank_groups = [[other for other in range(workers) if host_ids[other] == host] for host in dict.fromkeys(host_ids)]
    local_ranks = next(group for group in rank_groups if rank in group)
    # Another version of gosgd may not write this record, and must still get as far as the comparison of versions.
    addresses = [records.read(f"{prefix}/addresses/{other}") or own_addresses for other in range(workers)]
    # Containers can share memory without sharing a loopback interface, so the addresses must be equal too.
    if len(rank_groups) == 1 and all(entry == own_addresses for entry in addresses):
        address = LOOPBACK
    public = list(dict.fromkeys(found for entry in addresses for found in entry["public"]))
    return directory, Hosts(store, key, prefix, rank_groups, local_ranks, address=address, public_addresses=public)


def _running_job_key(prefix: str) -> str:
    return f"{_RUNNING_JOB_KEY}/{prefix.rpartition('/')[2]}"
