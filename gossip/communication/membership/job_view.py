"""Questions about a running job: how far it is, who trains, and who evaluates.

Workers and launchers ask them alike. No call waits for another process.
"""

from __future__ import annotations

from collections.abc import Container

from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.job_history import JobHistory
from gosgd.gossip.communication.membership.member import JobPhase, State, StopReason, WorkerId
from gosgd.gossip.communication.membership.member_table import MemberTable
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.membership.status import WorkerStatus


class JobView:
    """Read-only view of a job. Members of other hosts appear as of their last message.

    Args:
        table: the members of the job. A worker passes its transport.
        directory: of the job on this host.
    """

    def __init__(self, table: MemberTable, directory: ShmDirectory) -> None:
        self._table = table
        self._directory = directory

    @classmethod
    def open(cls, directory: ShmDirectory) -> JobView:
        """Return a view of the members on this host, for a process that is not one of them."""
        return cls(JobMembers(directory), directory)

    # ---- members

    def members(self) -> list[WorkerId]:
        """Return the newest member of every rank."""
        return self._table.members()

    def all_members(self) -> list[WorkerId]:
        """Return all members so far, including those that have ended."""
        return self._table.all_members()

    def newest(self, rank: int) -> WorkerId | None:
        """Return the newest member of a rank, or None if no process has joined with it."""
        count = self._table.generations()[rank]
        return WorkerId(rank, count - 1) if count else None

    def status(self, member: WorkerId) -> WorkerStatus:
        """Return the status of a member."""
        return self._table.status_of(member)

    def dead(self, member: WorkerId) -> bool:
        """Return whether the process of a member is proven to have ended."""
        return self._table.dead(member)

    def has_joined(self, rank: int) -> bool:
        """Return whether any process has joined the job with this rank."""
        return self._table.generations()[rank] > 0

    def awaited_founders(self) -> list[int]:
        """Return the ranks of the initial workers that are still expected to join."""
        founders = range(self._directory.founders)
        return [rank for rank in founders if not self.has_joined(rank) and not self._directory.given_up(rank)]

    def trains(self, member: WorkerId) -> bool:
        """Return whether a member can be reached and still takes local steps."""
        status = self.status(member)
        if status.finished or status.gone:
            return False
        return self._table.reachable(member) and not self.dead(member)

    def left_early(self, rank: int) -> bool:
        """Return whether a worker has left on a signal while others are still in the job."""
        newest = self.newest(rank)
        if newest is None or self.status(newest).finish != StopReason.WITHDRAWN:
            return False
        return not all(self.status(member).gone for member in self.members())

    # ---- progress

    def total_steps(self, earlier: bool = False) -> int:
        """Return the local steps of all members so far; see `MemberTable.total_steps`."""
        return self._table.total_steps(earlier)

    def common_step(self) -> int | None:
        """Return the global step if the workers split one global batch, otherwise None."""
        statuses = [self.status(member) for member in self.members()]
        return max((status.step for status in statuses if status.part is not None), default=None)

    def steps_on_all_hosts(self) -> int:
        """Return the steps that the weights contain, as the members of this host have saved them; 0 on one host."""
        return JobHistory.read(self._directory).contained_steps

    def position(self) -> int:
        """Return the total steps behind the current weights. A synchronous step counts once per initial worker."""
        if (step := self.common_step()) is not None:
            return step * self._directory.founders
        return max(self.total_steps(earlier=True), self.steps_on_all_hosts())

    def lost_steps(self) -> int:
        """Return the number of steps that were lost because all workers failed."""
        return self._table.lost_steps()

    def phase(self) -> int:
        """Return the `JobPhase` of a gossip job."""
        return self._table.phase()

    def has_begun(self) -> bool:
        """Return whether a worker of a gossip job has begun to train."""
        return self.phase() != JobPhase.NOT_BEGUN

    def is_ending(self) -> bool:
        """Return whether a worker has taken all its steps, so that a restarted worker may find no peer."""
        return any(status.finish == StopReason.ALL_STEPS_DONE for status in self._table.all_statuses())

    def all_founders_completed(self) -> bool:
        """Return whether only the initial workers have joined, and all of them have finished their steps."""
        reasons = [status.finish for status in self._table.all_statuses()]
        return reasons == [StopReason.ALL_STEPS_DONE] * self._directory.founders

    # ---- evaluation

    def _evaluated(self) -> list[WorkerId]:
        return [member for member in self.members() if self._table.evaluated_here(member)]

    def evaluates(self, member: WorkerId, among: Container[int] | None = None) -> bool:
        """Return whether a member has to evaluate the consensus, because no lower member still trains.

        Args:
            among: the ranks that are able to evaluate; all by default.
        """
        lower = [other for other in self._evaluated() if other < member and (among is None or other.rank in among)]
        return not any(self.trains(other) for other in lower)

    def contributors(self) -> list[WorkerId]:
        """Return the members whose weights belong to the consensus: those that are alive or have finished.

        Workers that left early on a signal are included only if all workers did.
        """
        members = [member for member in self._evaluated() if self.status(member).gone or not self.dead(member)]
        stayed = [member for member in members if self.status(member).finish != StopReason.WITHDRAWN]
        return stayed or members

    def all_published(self, job_step: int, on_host_of: WorkerId | None = None) -> bool:
        """Return whether all active workers that train have published their weights since this global step.

        Args:
            on_host_of: a member, if only the workers of its host count.
        """
        return all(
            self.status(member).published_at >= job_step
            for member in self._evaluated()
            if self.status(member).state == State.ACTIVE and self.trains(member)
            if on_host_of is None or self._table.same_host(member, on_host_of)
        )
