"""The kind of `balanced_sync`: workers that make every step together, and go on without any of them."""

from __future__ import annotations

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.runtime.traits.base import Checkpoint, CheckpointStore
from gosgd.gossip.runtime.traits.peers import FaultTolerantTraits
from gosgd.utils.errors import UserError


class BalancedTraits(FaultTolerantTraits):
    """Workers with one common state, which any of them can give to another."""

    steps_together = True
    divides_batches = True

    # ---- for the launcher

    def check_unequal_speeds(self) -> None:
        """Refuse unequal numbers of steps."""
        raise UserError(
            f"--slow does not apply to the synchronous method {self.method}; set --methods to asynchronous methods"
            " such as gosgd"
        )

    def supports_replication(self) -> bool:
        """Return False: each process can be a worker of its own, which is as fast and survives more."""
        return False

    def completed_steps(self, view: JobView, here: int, workers: int) -> int:
        """Return the step of the job for each worker of this host. A worker that has died may be behind."""
        return here * (view.common_step() or 0)

    # ---- for a worker

    def reads_checkpoint(self, resume: bool, restarted: bool) -> bool:
        """Return True also after a restart. The checkpoint is used only if no worker with a state is left."""
        return resume or restarted

    def find_checkpoint(self, store: CheckpointStore[Checkpoint], resume: bool) -> Checkpoint | None:
        """Read the checkpoint with the most steps."""
        return store.furthest() if resume else None

    def takes_state_of(self, worker: int) -> bool:
        """Return True: all workers have the same state."""
        return True

    def first_step(self, own_step: int | None, job_step: int) -> int:
        """Return the step of the job. The checkpoints of unequal gossip workers contain different ones."""
        return job_step
