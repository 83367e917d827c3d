"""Interface for querying a job's workers, on one host or across hosts."""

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
        """Return each rank's number of process starts, including restarts. Cheap enough to call on every step."""

    @abstractmethod
    def open(self, member: WorkerId) -> ControlBlock:
        """Return the shared array with a worker's status and message counters. It stays readable after an exit."""

    @abstractmethod
    def dead(self, member: WorkerId) -> bool:
        """Return whether the worker's process has definitely exited. A suspended process never counts as dead."""

    def reachable(self, member: WorkerId) -> bool:
        """Return whether the worker's memory is readable now (default: True). An unreachable worker may be alive."""
        return True

    def same_host(self, one: WorkerId, other: WorkerId) -> bool:
        """Return whether two workers run on the same host. This default assumes a single-host job."""
        return True

    def evaluated_here(self, member: WorkerId) -> bool:
        """Return whether a worker's weights are part of the average that this host evaluates. True by default."""
        return True

    def words_known(self, member: WorkerId) -> bool:
        """Return whether this host has a full copy of a worker's shared state. Always True in a single-host job."""
        return True

    def ranks_with_unknown_words(self) -> set[int]:
        """Return the ranks with a past or present process whose shared state this host lacks. Empty on one host."""
        return set()

    def status_of(self, member: WorkerId) -> WorkerStatus:
        return WorkerStatus(self.open(member))

    def members(self) -> list[WorkerId]:
        """Return the `WorkerId` of the latest process of every rank."""
        return [WorkerId(rank, count - 1) for rank, count in enumerate(self.generations()) if count]

    def members_of(self, rank: int, count: int) -> list[WorkerId]:
        """Return the ids of a rank's first `count` processes, oldest first. Multi-host jobs omit old processes."""
        return [WorkerId(rank, generation) for generation in range(count)]

    def all_members(self) -> list[WorkerId]:
        """Return the ids of all tracked worker processes, including those that have exited."""
        generation_counts = [*self.generations()]
        return [
            worker_id
            for rank, count in enumerate(generation_counts)
            if count
            for worker_id in self.members_of(rank, count)
        ]

    def all_words(self) -> list[ControlBlock]:
        """Return the shared status arrays of all past and present workers."""
        return [self.open(worker_id) for worker_id in self.all_members()]

    def all_statuses(self) -> list[WorkerStatus]:
        return [WorkerStatus(control_block) for control_block in self.all_words()]

    def lost_steps(self) -> int:
        return max((status.lost_steps for status in self.all_statuses()), default=0)

    def phase(self) -> int:
        """Return the most advanced `JobPhase` that any worker has reported."""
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
