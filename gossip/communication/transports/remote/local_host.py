"""The members and files of this host, as the network thread of one member sees them."""

from __future__ import annotations

import contextlib
import json

from gosgd.gossip.communication.membership.control_block import ControlBlock
from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.job_history import JobHistory
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.membership.status import WorkerStatus
from gosgd.gossip.communication.transports.remote.state_updates import MemberAddress
from gosgd.utils.atomic_files import write_text_in_job

_ADDRESS = "address"


class LocalHost:
    """Watches the members of this host, and keeps in the job directory what a later member needs to know.

    It has its own `JobMembers`, because that class is not thread-safe.

    Args:
        directory: of the job on this host.
        blocks: number of blocks that the weights are split into.
    """

    def __init__(self, directory: ShmDirectory, me: WorkerId, blocks: int) -> None:
        self._directory = directory
        self._worker_id = me
        self._members = JobMembers(directory, blocks)
        self.history = JobHistory.read(directory)

    def living(self) -> dict[WorkerId, WorkerStatus]:
        """Return the other members of this host that are alive."""
        members = self._members
        others = [member for member in members.members() if member != self._worker_id and not members.dead(member)]
        return {member: members.status_of(member) for member in others}

    def ended(self) -> dict[WorkerId, ControlBlock]:
        """Return the members of this host that have ended, if this member is the lowest one that can report them."""
        if any(member < self._worker_id for member in self.living()):
            return {}
        members = self._members
        return {member: members.open(member) for member in members.all_members() if members.dead(member)}

    def save_history(self) -> None:
        """Add the members of this host to the history, and save it."""
        for member in self._members.all_members():
            ended = self._members.dead(member)  # first, so that the status of an ended member is its last one
            self.history.record(member, self._members.status_of(member), ended)
        self.history.save(self._directory)

    def save_address(self, address: MemberAddress) -> None:
        """Save the address of a member of another host. With it a restarted worker needs no store to find the job."""
        write_text_in_job(self._directory.path / f"{_ADDRESS}-{address.member.rank}", json.dumps(address.to_record()))

    def saved_addresses(self) -> list[MemberAddress]:
        """Return the newest address of every rank that members of this host have saved."""
        found = []
        for path in self._directory.path.glob(f"{_ADDRESS}-*"):
            with contextlib.suppress(FileNotFoundError):  # the job has ended
                found.append(MemberAddress.from_record(json.loads(path.read_text())))
        return found

    def close(self) -> None:
        """Close the files of the members."""
        self._members.close()
