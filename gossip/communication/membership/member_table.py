"""Interface for querying a job's workers, on one host or across hosts."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence

from gosgd.gossip.communication.membership.control_block import ControlBlock
from gosgd.gossip.communication.membership.member import JobPhase, WorkerId
from gosgd.gossip.communication.membership.status import WorkerStatus, steps_in_weights


class MemberTable(ABC):
    """Read access to all past and present workers of a job. At most `capacity` workers can be alive at once."""

    capacity: int

    @property
    def blocks(self) -> int:
        """Number of blocks that the weights are split into. By default, they are not split."""
        return 1

    @abstractmethod
    def generations(self) -> Sequence[int]:
        """Return the number of processes that each rank has had. This is cheap enough to call on every step."""

    @abstractmethod
    def open(self, member: WorkerId) -> ControlBlock:
        """Return a worker's control block. It outlives the worker, so that mass conservation can be checked."""

    @abstractmethod
    def dead(self, member: WorkerId) -> bool:
        """Return whether the worker's process has definitely exited. A suspended process never counts as dead."""

    def reachable(self, member: WorkerId) -> bool:
        """Return whether the worker's memory is readable now (default: True). An unreachable worker may be alive."""
        return True

    def same_host(self, one: WorkerId, other: WorkerId) -> bool:
        """Return whether two workers share a host (default: True), so that their messages survive either's exit."""
        return True

    def evaluated_here(self, member: WorkerId) -> bool:
        """Return whether this host's evaluations include a worker (default: True). Elastic jobs evaluate per host."""
        return True

    def words_known(self, member: WorkerId) -> bool:
        """Return whether a worker's whole control block is available here (default: True; not if its host is lost)."""
        return True

    def ranks_with_unknown_words(self) -> set[int]:
        """Return the ranks with a past or present worker whose control block is unavailable. Empty on one host."""
        return set()

    def status_of(self, member: WorkerId) -> WorkerStatus:
        return WorkerStatus(self.open(member))

    def members(self) -> list[WorkerId]:
        """Return the `WorkerId` of the latest process of every rank."""
        return [WorkerId(rank, count - 1) for rank, count in enumerate(self.generations()) if count]

    def members_of(self, rank: int, count: int) -> list[WorkerId]:
        """Return a rank's worker ids with a generation below `count`, oldest first.

        A multi-host job keeps only recent generations. `JobHistory` summarizes the older generations.
        """
        return [WorkerId(rank, generation) for generation in range(count)]

    def all_members(self) -> list[WorkerId]:
        """Return the ids of all workers so far, including exited workers; see `members_of`."""
        generation_counts = [*self.generations()]
        return [
            worker_id
            for rank, count in enumerate(generation_counts)
            if count
            for worker_id in self.members_of(rank, count)
        ]

    def all_words(self) -> list[ControlBlock]:
        """Return the control blocks of all past and present workers."""
        return [self.open(worker_id) for worker_id in self.all_members()]

    def all_statuses(self) -> list[WorkerStatus]:
        return [WorkerStatus(control_block) for control_block in self.all_words()]

    def lost_steps(self) -> int:
        return max((status.lost_steps for status in self.all_statuses()), default=0)

    def phase(self) -> int:
        """Return the `JobPhase` of a gossip job."""
        return max(
            (self.status_of(worker_id).job_phase for worker_id in self.all_members()), default=JobPhase.NOT_BEGUN
        )

    def total_steps(self, earlier: bool = False) -> int:
        """Return the total local steps of all workers so far, including exited workers.

        Args:
            earlier: if True, count the steps reflected in the weights: add the steps taken before the job was resumed,
                and subtract the steps lost because all workers failed.
        """
        if earlier:
            return steps_in_weights(self.all_words())
        return sum(status.process_steps for status in self.all_statuses())
