"""A background thread that sends this host's heartbeat and syncs its workers' entries with the rendezvous store.

Entries hold, for example, worker addresses. Missing entries are rewritten, so the job survives a restart of the store.
"""

import contextlib
import secrets
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch.distributed import Store

from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.job_history import JobHistory
from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.store.relayed_store import RelayedStore
from gosgd.gossip.communication.store.signed_records import Records
from gosgd.gossip.runtime.lifecycle.checkpoint_rounds import CheckpointRounds
from gosgd.launch.diagnosis.rank_state import DiagnosisFiles, HostDiagnosis
from gosgd.launch.rendezvous.host_status import HostStatus, WorkerStatusTracker
from gosgd.launch.rendezvous.host_table import HostTable
from gosgd.launch.rendezvous.tcp_store import StoreClient, StoreLostError
from gosgd.launch.supervisor.exit_message import describe_ranks
from gosgd.launch.supervisor.job_membership import OtherHosts
from gosgd.launch.supervisor.job_spec import LivenessReports

HOST_TABLE_KEY = "roster"
CHALLENGES_KEY = "challenges"
"""Store key for the nonces posted by joining hosts. Every host echoes them in its status to prove it is alive."""
LEASE_S = 60.0  # a host that is unresponsive for this long is evicted, which frees its ranks
_MIN_SYNC_INTERVAL_S = 0.5
_SYNC_INTERVAL_PER_HOST_S = 0.03  # larger jobs sync less often, because every host reads every other host's status
_LEAVE_TIMEOUT_S = 3.0
_UNRESPONSIVE_AFTER_S = 8.0  # time without a status update after which hang reports show a host as unresponsive


def host_status_key(host: str) -> str:
    return f"status/{host}"


def _worker_records_key(host: str) -> str:
    return f"records/{host}"


@dataclass
class _RemoteHost:
    """The last known state of a remote host."""

    description: str
    lease_renewed_at: float  # monotonic time of the last heartbeat or store outage; evicted `LEASE_S` after this
    read_at: float = 0.0  # monotonic time at which a new status was last read
    status: HostStatus | None = None
    edition: int = -1  # version of the cached `records`, which are refetched when the host reports a higher one
    records: dict[str, str] = field(default_factory=dict)  # key-value pairs published by the host's workers


class StoreRelay:
    """Periodically writes this host's heartbeat and worker addresses to the rendezvous store, and reads its peers'.

    Args:
        open_records: wraps a store connection in an accessor for this job's keys.
        length: returns the planned number of training steps per worker.
    """

    def __init__(
        self, client: StoreClient, open_records: Callable[[Store], Records], length: Callable[[], int] = lambda: 0
    ) -> None:
        self._client = client
        self._get_planned_steps = length
        self._open_records = open_records
        self.host = secrets.token_hex(8)  # random ID that identifies this host in the rendezvous store
        self._hostname = socket.gethostname()
        self.host_table = HostTable()
        self.pending_notices: deque[str] = deque()
        self.ranks_reassigned = False
        self._ranks: Sequence[int] = ()
        self._remote_hosts: dict[str, _RemoteHost] = {}
        self._local_records: dict[str, str] = {}
        self._generations: dict[int, int] = {}
        self._records_version = 0
        self._heartbeat_count = 0
        self._store_unreachable = False
        self._job_finished = False
        self._leave_event = threading.Event()
        self._thread = threading.Thread(target=self._run, name="gosgd-relay", daemon=True)

    def claim(self, choose_ranks: Callable[[HostTable], Sequence[int]]) -> Sequence[int]:
        """Atomically reserve ranks for this host in the rendezvous store, and return them.

        Args:
            choose_ranks: selects the ranks, given the current assignment of ranks to hosts.

        Raises:
            StoreLostError: the store does not answer.
        """

        def add_host(host_table: HostTable) -> None:
            host_table.add(self.host, self._hostname, choose_ranks(host_table))

        self.host_table = self._client.use(lambda store: self._update_host_table(self._open_records(store), add_host))
        self._ranks = self.host_table.host_ranks(self.host)
        return self._ranks

    def start(self, directory: ShmDirectory, liveness: LivenessReports | None = None) -> None:
        """Start the thread that syncs the local workers' shared-memory directory with the rendezvous store."""
        self._shm_dir = directory
        self._members = JobMembers(directory)
        self._job_view = JobView(self._members, directory)
        self._status_tracker = WorkerStatusTracker(self._members, self._job_view)
        self._relayed_store = RelayedStore(directory)
        self._liveness = liveness
        self._thread.start()

    def remote_ranks(self) -> list[int]:
        """Return the ranks that other hosts held at the last sync, or none if the job has finished."""
        host_table = self.host_table
        if host_table.finished:
            return []
        return sorted(rank for host in host_table.hosts if host != self.host for rank in host_table.host_ranks(host))

    def other_hosts(self) -> OtherHosts:
        table, hosts = self.host_table, [*self._remote_hosts.values()]
        first_name = table.ranks[0].host if 0 in table.ranks else self.host  # it may not have started yet
        first = self._remote_hosts.get(first_name)
        is_first_silent = first is not None and first.status is not None and time.monotonic() - first.read_at > LEASE_S
        return OtherHosts(
            is_ending=table.finished or any(host.status is not None and host.status.ending for host in hosts),
            have_final_model=table.finished,
            first_is_lost=first_name not in table.hosts or is_first_silent,
        )

    def diagnoses(self) -> list[HostDiagnosis]:
        """Return what the ranks on each other host are doing, for hang detection."""
        now = time.monotonic()
        return [
            remote_host.status.diagnosis
            if now - remote_host.read_at < _UNRESPONSIVE_AFTER_S
            else remote_host.status.diagnosis.as_unresponsive()
            for remote_host in [*self._remote_hosts.values()]
            if remote_host.status is not None
        ]

    def leave(self, finished: bool) -> None:
        """Release this host's ranks, and record whether the job finished. Times out if the store is unreachable."""
        self._job_finished = finished
        self._leave_event.set()
        if self._thread.is_alive():
            self._thread.join(_LEAVE_TIMEOUT_S)

    def _run(self) -> None:
        interval_s = 0.0
        while not self._leave_event.wait(interval_s) and not self.ranks_reassigned:
            self._sync_once()
            interval_s = max(_MIN_SYNC_INTERVAL_S, _SYNC_INTERVAL_PER_HOST_S * len(self.host_table.hosts))
        with contextlib.suppress(StoreLostError):
            self._with_records(self._deregister)
        self._members.close()

    def _with_records(self, callback: Callable[[Records], None]) -> None:
        self._client.use(lambda store: callback(self._open_records(store)))

    def _sync_once(self) -> None:
        status = self._build_host_status()
        try:
            self._with_records(lambda records: self._exchange(records, status))
        except StoreLostError as error:
            if not (self._store_unreachable or status.ending or self._leave_event.is_set()):
                self.pending_notices.append(
                    f"the rendezvous store at {self._client.address} is lost ({error}): training continues, and no"
                    " host can join until it is back"
                )
                self._store_unreachable = True
            for host in [*self._remote_hosts.values()]:  # heartbeats are unreadable, so do not time out other hosts
                host.lease_renewed_at = time.monotonic()
            return
        if self._store_unreachable:
            self.pending_notices.append(f"the rendezvous store at {self._client.address} is back: hosts can join again")
            self._store_unreachable = False
        remote_hosts = [*self._remote_hosts.values()]
        self._relayed_store.deliver({key: value for host in remote_hosts for key, value in host.records.items()})
        if self._liveness is not None:
            self._liveness.record_remote_liveness(
                {name: remote.read_at for remote in remote_hosts if remote.status for name in remote.status.running}
            )
        with contextlib.suppress(FileNotFoundError):  # the shared-memory directory is deleted when the job ends
            for other_status in (host.status for host in remote_hosts if host.status):
                self._apply_remote_status(other_status)

    def _apply_remote_status(self, status: HostStatus) -> None:
        """Tell the local workers when a remote host started training or saves, and which of its ranks never start."""
        CheckpointRounds(self._shm_dir).begin(status.checkpoint_round)
        for rank in status.given_up:
            self._shm_dir.abandon_rank(rank)
        if status.training_s:
            self._shm_dir.record_start_time(time.time() - status.training_s)

    def _build_host_status(self) -> HostStatus:
        local_records = self._relayed_store.local_records()
        if local_records != self._local_records:
            self._local_records = local_records
            self._records_version += 1
        self._heartbeat_count += 1
        history = JobHistory.read(self._shm_dir)
        # Include remote workers' restart counts: if one restarted while the store was down, only its peers may know.
        self._generations = history.generations()
        start_time = self._shm_dir.began_at()
        return HostStatus(
            beat=self._heartbeat_count,
            time=time.time(),
            edition=self._records_version,
            answers=[],
            job_steps=self._job_view.position(),
            length=self._get_planned_steps(),
            training_s=0.0 if start_time is None else time.time() - start_time,
            given_up=[rank for rank in self._ranks if self._shm_dir.given_up(rank)],
            ending=self._job_view.is_ending(),
            checkpoint_round=CheckpointRounds(self._shm_dir).newest(),
            workers=self._status_tracker.statuses(),
            diagnosis=DiagnosisFiles(self._shm_dir).diagnoses().get(min(self._ranks), HostDiagnosis()),
            running=[] if self._liveness is None else self._liveness.list_local_processes(),
        )

    def _exchange(self, records: Records, status: HostStatus) -> None:
        """Write this host's status and its workers' entries to the rendezvous store, and read the other hosts'."""
        previous_table = self.host_table
        self.host_table = self._update_host_table(records, lambda host_table: self._renew_lease(host_table, status))
        if self.host_table.host_ranks(self.host) != self._ranks:
            self.ranks_reassigned = True
            return
        raw_status = records.read(host_status_key(self.host))
        if raw_status is None or raw_status["edition"] != status.edition:
            records.put(_worker_records_key(self.host), {"edition": status.edition, "records": self._local_records})
        status.answers = records.read(CHALLENGES_KEY) or []
        records.put(host_status_key(self.host), status.model_dump(mode="json"))
        for host in self._remote_hosts.keys() - self.host_table.hosts.keys():
            self._remove_remote_host(records, host, quietly=status.ending)
        for host in self.host_table.hosts.keys() - {self.host}:
            self._read_remote_host(records, host, is_new=host not in previous_table.hosts)

    def _update_host_table(self, records: Records, modify_table: Callable[[HostTable], None]) -> HostTable:
        def apply_change(raw_table: Any) -> Any:
            tables = [self.host_table] if raw_table is None else [HostTable.model_validate(raw_table), self.host_table]
            newest_table = max(tables, key=lambda host_table: host_table.version)
            host_table = newest_table.model_copy(deep=True)
            modify_table(host_table)
            if host_table != newest_table:
                host_table.version += 1
            return host_table.model_dump(mode="json")

        return HostTable.model_validate(records.update(HOST_TABLE_KEY, apply_change))

    def _renew_lease(self, host_table: HostTable, status: HostStatus) -> None:
        """Keep this host registered unless another took its ranks. Evict hosts with no heartbeat for `LEASE_S`."""
        owners = {host_table.ranks[rank].host for rank in self._ranks if rank in host_table.ranks}
        if owners - {self.host}:
            return
        host_table.add(self.host, self._hostname, self._ranks)
        host_table.update_generations(self._generations)
        host_table.update_generations({worker.rank: worker.generation + 1 for worker in status.workers})
        for host, remote_host in self._remote_hosts.items():
            if time.monotonic() - remote_host.lease_renewed_at > LEASE_S:
                host_table.remove(host)

    def _read_remote_host(self, records: Records, host: str, is_new: bool) -> None:
        if host not in self._remote_hosts:
            description = f"{self.host_table.hosts[host]} ({describe_ranks(self.host_table.host_ranks(host))})"
            self._remote_hosts[host] = _RemoteHost(description, time.monotonic())
            if is_new:
                self.pending_notices.append(f"host {description} has joined")
        remote_host = self._remote_hosts[host]
        raw_status = records.read(host_status_key(host))
        if raw_status is None:
            return
        status = HostStatus.model_validate(raw_status)
        if remote_host.status is None or status.beat > remote_host.status.beat:
            remote_host.status = status
            remote_host.lease_renewed_at = remote_host.read_at = time.monotonic()
        if status.edition > remote_host.edition and (payload := records.read(_worker_records_key(host))):
            remote_host.edition = payload["edition"]
            remote_host.records = payload["records"]

    def _remove_remote_host(self, records: Records, host: str, quietly: bool) -> None:
        remote = self._remote_hosts.pop(host)
        silent_s = time.monotonic() - remote.lease_renewed_at
        if silent_s > LEASE_S:
            self.pending_notices.append(
                f"host {remote.description} has not responded for {silent_s:.0f} s; its ranks can be reassigned"
            )
        elif not quietly:
            self.pending_notices.append(f"host {remote.description} has left")
        _delete_records(records, host)

    def _deregister(self, records: Records) -> None:
        generations = {worker_id.rank: worker_id.generation + 1 for worker_id in self._job_view.members()}

        def remove_host(host_table: HostTable) -> None:
            host_table.update_generations(generations)
            host_table.remove(self.host)
            host_table.finished |= self._job_finished

        self.host_table = self._update_host_table(records, remove_host)
        _delete_records(records, self.host)


def _delete_records(records: Records, host: str) -> None:
    records.delete(host_status_key(host))
    records.delete(_worker_records_key(host))
