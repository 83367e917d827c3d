"""The table that maps ranks to hosts. It is updated atomically in the rendezvous store, and every host caches it."""

from collections.abc import Mapping, Sequence

from pydantic import BaseModel


class RankAssignment(BaseModel):
    """The most recent assignment of a rank to a host."""

    host: str  # ID of the host that owns or last owned the rank
    generations: int  # number of processes known to have held this rank (highest restart count plus one)


class HostTable(BaseModel):
    """The hosts of a job and their ranks."""

    version: int = 0  # incremented on every change, so the copy with the higher version is newer
    hosts: dict[str, str] = {}  # host names by host ID; a host gets a new ID each time it joins
    ranks: dict[int, RankAssignment] = {}  # the latest assignment of every rank used so far
    finished: bool = False  # whether the job has completed all its steps

    def host_ranks(self, host: str) -> list[int]:
        """Return a host's ranks. For a host that has left, these are the ranks not yet reassigned."""
        return sorted(rank for rank, assignment in self.ranks.items() if assignment.host == host)

    def free_ranks(self, capacity: int) -> list[int]:
        """Return the unassigned ranks below `capacity` in ascending order."""
        taken_ranks = {rank for rank, assignment in self.ranks.items() if assignment.host in self.hosts}
        return [rank for rank in range(capacity) if rank not in taken_ranks]

    def add(self, host: str, name: str, ranks: Sequence[int]) -> None:
        """Assign ranks to a host, removing their previous owners from the table."""
        for rank in ranks:
            assignment = self.ranks.setdefault(rank, RankAssignment(host=host, generations=0))
            self.remove(assignment.host)
            assignment.host = host
        self.hosts[host] = name

    def remove(self, host: str) -> None:
        """Remove a host, which frees its ranks."""
        self.hosts.pop(host, None)

    def update_generations(self, generations: Mapping[int, int]) -> None:
        """Update each rank's restart count, never lowering it, so that (rank, restart count) stays a unique ID."""
        for rank, count in generations.items():
            if rank in self.ranks:
                self.ranks[rank].generations = max(self.ranks[rank].generations, count)
