"""Traits of synchronous methods such as `fully_sync` and `persyn`, whose workers share one process group."""

import torch

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.traits.base import Failure, MethodTraits, Reaction
from gosgd.utils.errors import UserError


class LockstepTraits(MethodTraits):
    """Traits of synchronous workers, which resume, evaluate and stop at the same step, and restart together.

    Args:
        equal_weights: whether all workers must start from identical weights.
        replicates: whether several DDP ranks can act as one worker. The method must then communicate only through
            `Collective.group`, never the default process group. `shards=True` implies this.
    """

    steps_together = True
    collective = True
    rendezvous = "gosgd"
    network = "process group"

    def __init__(self, *, equal_weights: bool = False, replicates: bool = False, **traits: bool) -> None:
        super().__init__(**traits)
        self.equal_weights = equal_weights
        self._replicates = replicates

    def supports_replication(self) -> bool:
        """Return whether several DDP ranks can act as one worker. Every method that supports FSDP2 allows this."""
        return self.shards or self._replicates

    def why_none_can_join(self) -> str | None:
        return "it is synchronous and needs a fixed set of workers"

    def check_unequal_speeds(self) -> None:
        raise UserError(
            f"--slow: got --methods {self.method}, expected methods that do not wait for slow workers, such as gosgd"
        )

    def join_group_of_shards(self, job: Job, device: torch.device) -> None:
        """Create the default process group with all processes of the job."""
        job.process_group(device)

    def react(self, failure: Failure) -> Reaction:
        """Restart all workers, unless the training is over."""
        return Reaction.FINISH if failure.has_final_model else Reaction.RESTART_ALL

    def continue_without_founder(self, directory: ShmDirectory, rank: int) -> bool:
        """Return False, because the other workers would wait forever for the missing rank."""
        return False

    def ends_with_final_model(self, complete: bool) -> bool:
        """Only a completed job has a final model. After an interruption, the workers just save checkpoints."""
        return complete
