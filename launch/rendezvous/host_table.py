"""The hosts of a job and their ranks. All supervisors change this one record atomically, and each keeps a copy."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from pydantic import BaseModel


class RankUse(BaseModel):
    """The last use of a rank.

    Attributes:
        host: id of the host that has the rank or had it last.
        generations: one more than the newest generation that a member of this rank is known to have had.
    """

    host: str
    generations: int


class HostTable(BaseModel):
    """The hosts of a job and their ranks.

    Attributes:
        version: number of changes. Of two copies the one with the higher number is newer.
        hosts: the name of each host by its id. A host gets a new id whenever it joins.
        ranks: the ranks that have been used.
        finished: whether the job has made all its steps.
    """

    version: int = 0
    hosts: dict[str, str] = {}
    ranks: dict[int, RankUse] = {}
    finished: bool = False

    def ranks_of(self, host: str) -> list[int]:
        """Return the ranks that a host has, or that no other host has got since it left."""
        return sorted(rank for rank, use in self.ranks.items() if use.host == host)

    def free_ranks(self, capacity: int) -> list[int]:
        """Return the ranks below `capacity` that no host of the job has, in ascending order."""
        taken = {rank for rank, use in self.ranks.items() if use.host in self.hosts}
        return [rank for rank in range(capacity) if rank not in taken]

    def add(self, host: str, name: str, ranks: Sequence[int]) -> None:
        """Give ranks to a host. Hosts that had any of them are removed."""
        for rank in ranks:
            use = self.ranks.setdefault(rank, RankUse(host=host, generations=0))
            self.remove(use.host)
            use.host = host
        self.hosts[host] = name

    def remove(self, host: str) -> None:
        """Remove a host, so that others can get its ranks."""
        self.hosts.pop(host, None)

    def count_generations(self, generations: Mapping[int, int]) -> None:
        """Take note of the members that ranks have had. Later members must have higher generations."""
        for rank, count in generations.items():
            if rank in self.ranks:
                self.ranks[rank].generations = max(self.ranks[rank].generations, count)
