"""Connects one host to a multi-host job, and releases the host's ranks when it leaves."""

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.store.relayed_store import HostFile
from gosgd.launch.diagnosis.rank_state import HostDiagnosis
from gosgd.launch.errors import RunFailedError
from gosgd.launch.rendezvous.relay import StoreRelay
from gosgd.launch.supervisor.job_membership import JobMembership, OtherHosts
from gosgd.launch.supervisor.job_spec import JobSpec


class RanksLostError(RunFailedError):
    """This host's ranks were reassigned to another host."""


class HostMembership(JobMembership):
    """Base class that joins this host to a multi-host job and lets its workers find peers on other hosts.

    Args:
        relay: this host's connection to the rendezvous store; None in a single-host job.
    """

    def __init__(self, plan: JobSpec, relay: StoreRelay | None) -> None:
        super().__init__(plan)
        self._relay = relay

    @property
    def is_whole_job(self) -> bool:
        return self._relay is None

    def _connect(self, shm_dir: ShmDirectory, auth_key: bytes, elastic: bool, address: str) -> None:
        """Save the ranks and auth key for local workers, and start syncing with the store. `self.ranks` must be set."""
        assert self._relay is not None
        generations = [self._relay.host_table.ranks[rank].generations for rank in self.ranks]
        HostFile(auth_key.hex(), list(self.ranks), generations, elastic, address).write(shm_dir)
        self._relay.start(shm_dir, self._plan.liveness_reports(shm_dir))

    def pending_notices(self) -> list[str]:
        """Return pending messages about hosts that joined or left.

        Raises:
            RanksLostError: this host is no longer a part of the job.
        """
        if self._relay is None:
            return []
        if self._relay.ranks_reassigned:
            raise RanksLostError("this host was unreachable, and the job has given its ranks to another host")
        messages = self._relay.pending_notices
        return [messages.popleft() for _ in range(len(messages))]

    def remote_diagnoses(self) -> list[HostDiagnosis]:
        return [] if self._relay is None else self._relay.diagnoses()

    def other_hosts(self) -> OtherHosts:
        return OtherHosts() if self._relay is None else self._relay.other_hosts()

    def leave(self) -> list[int]:
        """Leave the job, and return the ranks of the workers that are still running on any host."""
        if self._relay is None:
            return super().leave()
        summary = None if self._shm_dir is None else self._plan.directory.read_summary()
        self._relay.leave(finished=summary is not None and not summary["interrupted"])
        return [*super().leave(), *self._relay.remote_ranks()]
