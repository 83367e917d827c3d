"""Non-blocking queries about a running job's membership, progress and evaluation, for workers and launchers."""

from collections.abc import Container

from gosgd.gossip.communication.membership.host_members import JobMembers
from gosgd.gossip.communication.membership.job_history import JobHistory
from gosgd.gossip.communication.membership.member import JobPhase, State, StopReason, WorkerId
from gosgd.gossip.communication.membership.member_table import MemberTable
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.membership.status import WorkerStatus


class JobView:
    """Read-only view of a job. The state of a remote worker is as recent as its last message.

    Args:
        table: source of the workers' ids and statuses. Inside a worker, this is its `Transport`.
        directory: the job's shared-memory directory on this host.
    """

    def __init__(self, table: MemberTable, directory: ShmDirectory) -> None:
        self._table = table
        self._directory = directory

    @classmethod
    def open(cls, directory: ShmDirectory) -> JobView:
        """Return a view of the workers on this host, for a non-worker process such as the launcher."""
        return cls(JobMembers(directory), directory)

    # ---- membership

    def members(self) -> list[WorkerId]:
        """Return the `WorkerId` of the latest process of every rank."""
        return self._table.members()

    def all_members(self) -> list[WorkerId]:
        """Return the ids of all workers so far, including workers that have exited."""
        return self._table.all_members()

    def newest(self, rank: int) -> WorkerId | None:
        """Return the `WorkerId` of a rank's latest process, or None if no process has joined with this rank."""
        count = self._table.generations()[rank]
        return WorkerId(rank, count - 1) if count else None

    def status(self, member: WorkerId) -> WorkerStatus:
        """Return a worker's status."""
        return self._table.status_of(member)

    def dead(self, member: WorkerId) -> bool:
        """Return whether a worker's process has definitely exited."""
        return self._table.dead(member)

    def has_joined(self, rank: int) -> bool:
        """Return whether any process has joined the job with this rank."""
        return self._table.generations()[rank] > 0

    def awaited_founders(self) -> list[int]:
        """Return the ranks of the initial workers that are still expected to join."""
        initial_ranks = range(self._directory.founders)
        return [rank for rank in initial_ranks if not self.has_joined(rank) and not self._directory.given_up(rank)]

    def trains(self, member: WorkerId) -> bool:
        """Return whether a worker is reachable and still taking local steps."""
        status = self.status(member)
        if status.finished or status.gone:
            return False
        return self._table.reachable(member) and not self.dead(member)

    def left_early(self, rank: int) -> bool:
        """Return whether a worker has shut down early while other workers are still in the job."""
        worker_id = self.newest(rank)
        if worker_id is None or self.status(worker_id).finish != StopReason.WITHDRAWN:
            return False
        return not all(self.status(member).gone for member in self.members())

    # ---- progress

    def total_steps(self, earlier: bool = False) -> int:
        """Return the sum of all workers' steps. `earlier` adds steps before a resume and subtracts lost steps."""
        return self._table.total_steps(earlier)

    def common_step(self) -> int | None:
        """Return the global step if the workers split one global batch, otherwise None."""
        statuses = [self.status(worker_id) for worker_id in self.members()]
        return max((status.step for status in statuses if status.part is not None), default=None)

    def steps_on_all_hosts(self) -> int:
        """Return the total steps of all hosts according to the saved `JobHistory`, or 0 in a single-host job."""
        return JobHistory.read(self._directory).steps_in_weights

    def position(self) -> int:
        """Return the job's progress in steps summed over workers. A synchronous step counts once per initial worker."""
        if (step := self.common_step()) is not None:
            return step * self._directory.founders
        return max(self.total_steps(earlier=True), self.steps_on_all_hosts())

    def lost_steps(self) -> int:
        """Return the number of steps that were lost because all workers failed."""
        return self._table.lost_steps()

    def phase(self) -> int:
        """Return whether the job has not begun, is training, is stopping early or is over, as a `JobPhase` value."""
        return self._table.phase()

    def has_begun(self) -> bool:
        """Return whether any worker of a gossip job has started training."""
        return self.phase() != JobPhase.NOT_BEGUN

    def is_ending(self) -> bool:
        """Return whether any worker has finished all its steps, in which case a restarted worker may find no peer."""
        return any(status.finish == StopReason.ALL_STEPS_DONE for status in self._table.all_statuses())

    # ---- evaluation

    def _evaluated_workers(self) -> list[WorkerId]:
        return [worker_id for worker_id in self.members() if self._table.evaluated_here(worker_id)]

    def evaluates(self, member: WorkerId, among: Container[int] | None = None) -> bool:
        """Return whether a worker must evaluate the averaged model, which is the task of the lowest training rank.

        Args:
            among: the ranks that are able to evaluate; all by default.
        """
        lower_ranked_ids = [
            other for other in self._evaluated_workers() if other < member and (among is None or other.rank in among)
        ]
        return not any(self.trains(other) for other in lower_ranked_ids)

    def contributors(self, on_all_hosts: bool = False) -> list[WorkerId]:
        """Return the workers whose weights are averaged into the consensus model: all live or finished workers.

        Workers that left early on a signal are included only if all workers did.

        Args:
            on_all_hosts: whether to include the other hosts of an elastic job, whose weights this host does not read.
        """
        candidates = self.members() if on_all_hosts else self._evaluated_workers()
        members = [member for member in candidates if self.status(member).gone or not self.dead(member)]
        remaining_ids = [member for member in members if self.status(member).finish != StopReason.WITHDRAWN]
        return remaining_ids or members

    def all_published(self, job_step: int, on_host_of: WorkerId | None = None) -> bool:
        """Return whether all training workers have shared weights for evaluation from global step `job_step` or later.

        Args:
            on_host_of: if given, only workers on the same host as this worker are checked.
        """
        return all(
            self.status(worker_id).published_at >= job_step
            for worker_id in self._evaluated_workers()
            if self.status(worker_id).state == State.ACTIVE and self.trains(worker_id)
            if on_host_of is None or self._table.same_host(worker_id, on_host_of)
        )
