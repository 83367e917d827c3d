"""The network thread's view of the workers and shared files on its own host."""

import contextlib
import json

from gosgd.gossip.communication.membership.control_block import ControlBlock
from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.job_history import JobHistory
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.membership.status import WorkerStatus
from gosgd.gossip.communication.transports.remote.state_updates import WorkerAddress
from gosgd.utils.atomic_files import write_shm_text

_ADDRESS_FILE_PREFIX = "address"


class LocalHost:
    """Monitors the local workers, and saves the job history and peer addresses for workers that start later.

    Uses a separate `JobMembers` instance, because that class is not thread-safe.
    """

    def __init__(self, directory: ShmDirectory, me: WorkerId, blocks: int) -> None:
        self._directory = directory
        self._worker_id = me
        self._members = JobMembers(directory, blocks)
        self.history = JobHistory.read(directory)

    def save_totals(self, rank: int, text: str) -> None:
        write_shm_text(self._directory.totals_file(rank), text)

    def live_peers(self) -> dict[WorkerId, WorkerStatus]:
        """Return the status of every other live worker on this host."""
        members = self._members
        peers = [
            worker_id for worker_id in members.members() if worker_id != self._worker_id and not members.dead(worker_id)
        ]
        return {worker_id: members.status_of(worker_id) for worker_id in peers}

    def ended(self) -> dict[WorkerId, ControlBlock]:
        """Return the final state of exited local workers. Only the lowest live rank gets it, to avoid duplicates."""
        if any(worker_id < self._worker_id for worker_id in self.live_peers()):
            return {}
        members = self._members
        return {worker_id: members.open(worker_id) for worker_id in members.all_members() if members.dead(worker_id)}

    def save_history(self) -> None:
        """Save the local workers' step counts and exits to the history file that this host's workers share."""
        for worker_id in self._members.all_members():
            has_exited = self._members.dead(worker_id)  # check first, so that an exited worker's status is final
            self.history.record(worker_id, self._members.status_of(worker_id), has_exited)
        self.history.save(self._directory)

    def save_address(self, address: WorkerAddress) -> None:
        """Cache a remote worker's address, so that a restarted worker can rejoin without the rendezvous store."""
        write_shm_text(
            self._directory.path / f"{_ADDRESS_FILE_PREFIX}-{address.member.rank}", json.dumps(address.to_record())
        )

    def saved_addresses(self) -> list[WorkerAddress]:
        """Return the most recently cached address of each remote rank."""
        addresses = []
        for path in self._directory.path.glob(f"{_ADDRESS_FILE_PREFIX}-*"):
            with contextlib.suppress(FileNotFoundError):  # the job has ended
                addresses.append(WorkerAddress.from_record(json.loads(path.read_text())))
        return addresses

    def close(self) -> None:
        self._members.close()
