"""`MethodTraits`, the interface that keeps launchers independent of the specific exchange method."""

import copy
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, ClassVar, Literal, Self

import torch

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import Job


@dataclass(frozen=True)
class Failure:
    """The state of a job when one or more of its processes have failed.

    Attributes:
        of_server: whether the parameter server is among the failed processes.
        others_run: whether any worker of this launcher is still running.
        job_is_ending: whether any worker has completed all its steps.
        only_checkpoints_remain: whether no running worker has weights, and the launcher can resume the job from disk.
        first_host_is_lost: whether rank 0 belongs to another launcher, which has left the job or cannot be reached.
    """

    of_server: bool
    others_run: bool
    job_is_ending: bool
    has_final_model: bool
    only_checkpoints_remain: bool = False
    first_host_is_lost: bool = False


class Reaction(Enum):
    """What a launcher does after a `Failure`."""

    RESTART = auto()
    """Restart the failed processes while the other workers keep training."""
    RESTART_ALL = auto()
    """Stop all workers and restart them from their latest common checkpoint."""
    CONTINUE = auto()
    """Let the surviving workers finish. A failed worker is restarted only if no survivor writes the final model."""
    FINISH = auto()
    """End the remaining processes. The job has succeeded."""


class JobCannotContinueError(Exception):
    """The job has hit an unrecoverable failure. The message tells the user how to proceed."""


class MethodTraits:
    """Describes how the workers of an exchange method are connected, and what happens if one fails.

    The defaults describe independent workers, each with its own checkpoints. An `Exchange` subclass sets its `traits`
    attribute to an instance.

    Args:
        has_mass: whether workers and messages carry push-sum weights, which the metrics then track.
        shards: whether the method supports models sharded with FSDP2.
        averages_published: whether evaluation uses the mean of the workers' weight snapshots, rather than the
            parameter server's or any single worker's model.
        has_center: whether the consensus is a central variable. A method with a parameter server always has one.
    """

    steps_together: ClassVar[bool] = False
    """Whether all workers take every step synchronously."""
    collective: ClassVar[bool] = False
    """Whether all workers are in one fixed process group, whose collectives they must call together."""
    divides_batches: ClassVar[bool] = False
    """Whether the exchange decides how each global batch is split among the workers."""
    pushes: ClassVar[bool] = False
    """Whether workers send each other messages without waiting."""
    rejoins: ClassVar[bool] = False
    """Whether a restarted worker gets its weights from a peer or the parameter server instead of a checkpoint."""
    survives_any_loss: ClassVar[bool] = False
    """Whether the remaining workers finish the job after the loss of any host, or of the launcher."""
    servers: ClassVar[int] = 0
    """Number of server processes that the launcher starts beside the workers."""
    rendezvous: ClassVar[Literal["static", "gosgd"]] = "static"
    """torchrun's rendezvous backend: `static` gives each host fixed ranks; `gosgd` restarts all hosts on a failure."""
    network: ClassVar[Literal["none", "sockets", "nixl", "process group"]] = "none"
    """The transport between workers on different hosts."""
    method = ""
    """The method's name, for messages."""

    def __init__(
        self, *, has_mass: bool = False, shards: bool = False, averages_published: bool = True, has_center: bool = False
    ) -> None:
        self.has_mass = has_mass
        self.shards = shards
        self.averages_published = averages_published
        self.has_center = has_center or self.servers > 0

    def for_job(self, method: str, options: Any) -> Self:
        """Return a copy for a job that calls the method `method`, and has these options."""
        traits = copy.copy(self)
        traits.method = method
        return traits

    # ---- called by the launcher before it starts the workers

    def check_host(self) -> None:
        """Raise `UserError` if the method cannot run on this host."""

    def check_network(self) -> None:
        """Raise `UserError` if this host cannot exchange weights with other hosts."""

    def why_none_can_join(self) -> str | None:
        """Return why another launcher cannot add workers to a running job, or None if it can."""
        return "its workers do not exchange while they train"

    def check_unequal_speeds(self) -> None:
        """Raise `UserError` if the method requires all workers to take the same number of steps."""

    def supports_replication(self) -> bool:
        """Return whether several DDP ranks can act as one worker, with the first rank talking to other workers."""
        return True

    def members_on_first_host(self, here: int, workers: int) -> int:
        """Return how many workers need shared memory on rank 0's host, given the local and global worker counts."""
        return here

    def serve_in_this_process(self, directory: ShmDirectory) -> None:
        """Run the parameter server, if any, in a thread. This is meant for short jobs that need no restarts."""

    def join_group_of_shards(self, job: Job, device: torch.device) -> None:
        """Create the default process group for the processes of a sharded worker.

        The group has no processes of other workers, so that each worker can be restarted alone.
        """
        job.process_group(device, own_replica=True)

    # ---- called by the launcher while the job runs

    def completed_steps(self, view: JobView, here: int, workers: int) -> int:
        """Return the total number of steps completed by the workers on this host.

        A restarted worker repeats the steps since its checkpoint, so only the newest process of each rank counts.
        """
        return sum(view.status(worker_id).step for worker_id in view.members())

    def react(self, failure: Failure) -> Reaction:
        """Decide how the launcher handles a failure. Raises `JobCannotContinueError` if it is unrecoverable."""
        return Reaction.RESTART

    def continue_without_founder(self, directory: ShmDirectory, rank: int) -> bool:
        """Tell the workers not to wait for `rank`, which died during startup. Return whether the job can continue."""
        directory.abandon_rank(rank)
        return True

    def can_spare_a_worker(self) -> bool:
        """Return whether the remaining workers can finish the job if a worker cannot be restarted."""
        return False

    def ends_with_final_model(self, complete: bool) -> bool:
        """Return whether a graceful exit writes a final model. `complete` is true if all steps were taken."""
        return True


class RejoiningTraits(MethodTraits):
    """Traits of methods whose restarted or added workers get the current weights from the running job."""

    rejoins = True

    def why_none_can_join(self) -> str | None:
        return None

    def completed_steps(self, view: JobView, here: int, workers: int) -> int:
        """Count the steps of all worker processes, plus this host's share of the steps taken before the job resumed."""
        steps_since_resume = view.total_steps()
        steps_before_resume = view.total_steps(earlier=True) - steps_since_resume
        return max(steps_since_resume + steps_before_resume * here // workers, view.steps_on_all_hosts())

    def can_spare_a_worker(self) -> bool:
        """Return True, because the remaining workers take over the lost worker's steps."""
        return True
