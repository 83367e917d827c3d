"""The ranks that one launcher owns: all ranks of a new job, or additional ranks in a running job."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.launch.diagnosis.rank_state import HostDiagnosis
from gosgd.launch.supervisor.job_spec import JobSpec
from gosgd.utils.errors import UserError


class Placement(NamedTuple):
    """A worker's device assignment and CPU affinity."""

    environment: Mapping[str, str]  # `LOCAL_RANK` and other variables that select the worker's devices
    cpu_affinity: Sequence[int] = ()  # if empty, the worker inherits the supervisor's CPU affinity


class OtherHosts(NamedTuple):
    """What the other hosts of a job have reported."""

    is_ending: bool = False  # one of their workers has taken all its steps
    have_final_model: bool = False
    first_is_lost: bool = False  # the host of rank 0 has left the job, or cannot be reached


class JobMembership:
    """Acquires and releases the ranks that one launcher runs in a job.

    Args:
        running: shared-memory directory of the running job to join. By default a new job is created.
        added: number of workers to add to the running job.

    Attributes:
        ranks: ranks of the workers that this launcher starts; final once `enter()` has returned.
        servers: number of parameter server processes that this launcher starts.
    """

    def __init__(self, plan: JobSpec, running: ShmDirectory | None = None, added: int = 0) -> None:
        self._plan = plan
        self._existing_shm_dir = running
        self._workers_to_add = added
        self._shm_dir: ShmDirectory | None = None
        self.ranks: Sequence[int] = range(plan.workers) if running is None else []
        self.servers = plan.method_traits.servers if running is None else 0

    def enter(self) -> ShmDirectory:
        """Create the shared-memory directory and the run directory, or reserve ranks in the running job.

        Raises:
            UserError: the run directory cannot be used, the running job has too few free ranks, or it has just ended.
        """
        plan = self._plan
        if self._existing_shm_dir is not None:
            self._shm_dir = self._existing_shm_dir
            self.ranks = self._reserve_ranks(self._existing_shm_dir)
        else:
            self._shm_dir = ShmDirectory.create(plan.limits.max_workers, plan.workers)
            plan.prepare_directory()
            plan.directory.write_job_file(self._shm_dir)
        return self._shm_dir

    def _reserve_ranks(self, shm_dir: ShmDirectory) -> list[int]:
        """Lock free ranks, so that launchers which join at the same time get different ranks."""
        ranks: list[int] = []
        try:
            for rank in range(shm_dir.founders, shm_dir.capacity):
                if len(ranks) < self._workers_to_add and shm_dir.reserve_rank(rank):
                    ranks.append(rank)
        except FileNotFoundError:
            raise UserError(
                f"--join: got {self._plan.directory.path}, whose job has just ended; expected the directory of a"
                " running job"
            ) from None
        if len(ranks) < self._workers_to_add:
            raise UserError(
                f"--join: got --workers {self._workers_to_add}, expected at most {len(ranks)}: the job allows"
                f" {shm_dir.capacity} workers ({self._plan.setting('max_workers')}) and already has"
                f" {len(shm_dir.ranks_in_use()) - len(ranks)}"
            )
        return ranks

    @property
    def is_whole_job(self) -> bool:
        """Whether this launcher created the job on a single host, rather than joining it or sharing it with others."""
        return self._existing_shm_dir is None

    def can_restart_job(self) -> bool:
        """Return whether this launcher can end all workers of the job, and start them again."""
        return self._existing_shm_dir is None and self._runs_all_workers()

    def _runs_all_workers(self) -> bool:
        return self._shm_dir is not None and self.is_whole_job and self._shm_dir.ranks_in_use() <= set(self.ranks)

    def placement(self, rank: int) -> Placement:
        return Placement({"LOCAL_RANK": str(rank)})

    def pending_notices(self) -> list[str]:
        """Return new messages about hosts that joined or left. A single-host job has none."""
        return []

    def remote_diagnoses(self) -> list[HostDiagnosis]:
        """Return what the ranks on each other host are doing, for hang detection. Empty for a single-host job."""
        return []

    def other_hosts(self) -> OtherHosts:
        return OtherHosts()

    def leave(self) -> list[int]:
        """Leave the job after this launcher's workers have ended. The last launcher removes the shared memory.

        Returns:
            Ranks of other launchers' workers that are still running.
        """
        if self._shm_dir is None:
            return []
        other_ranks = sorted(self._shm_dir.ranks_in_use() - set(self.ranks))
        if other_ranks or self._existing_shm_dir is not None:
            self._shm_dir.release()
        else:  # remove the shared memory even if one of this launcher's workers could not be killed
            self._shm_dir.remove()
        self._plan.directory.remove_job_file(self._shm_dir)
        return other_ranks
