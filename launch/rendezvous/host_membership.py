"""The part of a job on several hosts that the supervisor of one host runs."""

from __future__ import annotations

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.store.relayed_store import HostFile
from gosgd.launch.diagnosis.rank_state import HostDiagnosis
from gosgd.launch.errors import RunFailedError
from gosgd.launch.rendezvous.relay import Relay
from gosgd.launch.supervisor.job_membership import JobMembership
from gosgd.launch.supervisor.job_spec import JobSpec


class RanksLostError(RunFailedError):
    """The job has given the ranks of this host to another one."""


class HostMembership(JobMembership):
    """Base class of the memberships whose workers find those of other hosts through a relay.

    Args:
        relay: connects this host with the others; None if the job has no others.
    """

    def __init__(self, plan: JobSpec, relay: Relay | None) -> None:
        super().__init__(plan)
        self._relay = relay

    @property
    def is_whole_job(self) -> bool:
        """Whether the job has no other hosts."""
        return self._relay is None

    def _connect(self, job: ShmDirectory, key: bytes, elastic: bool, interface: str | None) -> None:
        """Tell the workers about the other hosts, after the relay has claimed the ranks."""
        assert self._relay is not None
        generations = [self._relay.host_table.ranks[rank].generations for rank in self.ranks]
        HostFile(key.hex(), list(self.ranks), generations, elastic, interface).write(job)
        self._relay.start(job, self._plan.liveness_reports(job))

    def news(self) -> list[str]:
        """Return lines about hosts that have come or gone.

        Raises:
            RanksLostError: this host is no longer a part of the job.
        """
        if self._relay is None:
            return []
        if self._relay.replaced:
            raise RanksLostError("this host was unreachable, and the job has given its ranks to another host")
        news = self._relay.news
        return [news.popleft() for _ in range(len(news))]

    def other_hosts(self) -> list[HostDiagnosis]:
        """Return what is known about the ranks of the other hosts."""
        return [] if self._relay is None else self._relay.diagnoses()

    def leave(self) -> list[int]:
        """Leave the job. Return the ranks of the workers that continue, on this host or on others."""
        if self._relay is None:
            return super().leave()
        summary = None if self._job is None else self._plan.directory.read_summary()
        self._relay.leave(finished=summary is not None and not summary["interrupted"])
        return [*super().leave(), *self._relay.ranks_elsewhere()]
