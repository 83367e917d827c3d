"""Interface for reading the members of a job, on this host or on all hosts."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence

from gosgd.gossip.communication.membership.control_block import ControlBlock
from gosgd.gossip.communication.membership.member import JobPhase, WorkerId
from gosgd.gossip.communication.membership.status import WorkerStatus, contained_steps


class MemberTable(ABC):
    """Read access to all members that a job has had.

    Attributes:
        capacity: number of members that can be alive at once.
    """

    capacity: int

    @property
    def blocks(self) -> int:
        """Number of blocks that the weights are split into."""
        return 1

    @abstractmethod
    def generations(self) -> Sequence[int]:
        """Return the number of members that each rank has had. This is cheap enough for every step."""

    @abstractmethod
    def open(self, member: WorkerId) -> ControlBlock:
        """Return the control words of a member. Those of an ended member remain, because the audit needs them."""

    @abstractmethod
    def dead(self, member: WorkerId) -> bool:
        """Return whether the member's process is proven to have ended. This is never true of a stopped process."""

    def reachable(self, member: WorkerId) -> bool:
        """Return whether the member's words and slots can be read now. If not, it is unknown whether it is alive."""
        return True

    def same_host(self, one: WorkerId, other: WorkerId) -> bool:
        """Return whether two members share a host, so that each can read the other's messages after its end."""
        return True

    def evaluated_here(self, member: WorkerId) -> bool:
        """Return whether the evaluations of this host include a member. In an elastic job each host has its own."""
        return True

    def words_known(self, member: WorkerId) -> bool:
        """Return whether all control words of a member are known here. Those of a lost host are not."""
        return True

    def ranks_with_unknown_words(self) -> set[int]:
        """Return the ranks that have had a member whose control words are not known here, or no longer."""
        return set()

    def status_of(self, member: WorkerId) -> WorkerStatus:
        """Return the status of a member."""
        return WorkerStatus(self.open(member))

    def members(self) -> list[WorkerId]:
        """Return the newest member of every rank."""
        return [WorkerId(rank, count - 1) for rank, count in enumerate(self.generations()) if count]

    def members_of(self, rank: int, count: int) -> list[WorkerId]:
        """Return the members of a rank with a generation below `count`, oldest first.

        In a job on several hosts these are only the newest ones: `JobHistory` has what matters of the others.
        """
        return [WorkerId(rank, generation) for generation in range(count)]

    def all_members(self) -> list[WorkerId]:
        """Return all members so far, including those that have ended; see `members_of`."""
        counts = [*self.generations()]
        return [member for rank, count in enumerate(counts) if count for member in self.members_of(rank, count)]

    def all_words(self) -> list[ControlBlock]:
        """Return the control words of all members so far."""
        return [self.open(member) for member in self.all_members()]

    def all_statuses(self) -> list[WorkerStatus]:
        """Return the status of all members so far."""
        return [WorkerStatus(words) for words in self.all_words()]

    def lost_steps(self) -> int:
        """Return the number of steps that no weights contain, because all workers died after them."""
        return max((status.lost_steps for status in self.all_statuses()), default=0)

    def phase(self) -> int:
        """Return the `JobPhase` of a gossip job."""
        return max((self.status_of(member).job_phase for member in self.all_members()), default=JobPhase.NOT_BEGUN)

    def total_steps(self, earlier: bool = False) -> int:
        """Return the local steps of all members so far, including those that have ended.

        Args:
            earlier: whether to count the steps that the weights contain. These include the steps of an earlier job
                that this one resumes, and exclude those that were lost because all workers died.
        """
        if earlier:
            return contained_steps(self.all_words())
        return sum(status.process_steps for status in self.all_statuses())
