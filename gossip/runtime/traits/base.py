"""`MethodTraits`, the interface that keeps launchers and trainers independent of the specific exchange method."""

import contextlib
import copy
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, ClassVar, Literal, Protocol, Self

import torch
from torch import Tensor

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.membership.published_weights import PublishedWeights
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.membership.status import OwnStatus
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.evaluation_barrier import heartbeats
from gosgd.gossip.runtime.lifecycle.stopping import StopPolicy
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.sharded_replicas import Shard

_HEARTBEAT_S = 1.0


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


class CheckpointStore[Checkpoint](Protocol):
    """Read access to all workers' checkpoints, provided by the trainer."""

    def newest(self) -> Checkpoint | None:
        """Read the latest checkpoint that this worker can resume from."""

    def furthest(self) -> Checkpoint | None:
        """Read the checkpoint with the newest weights."""

    def newest_common(self, damaged: Collection[tuple[int, int]]) -> tuple[int, Sequence[int]] | None:
        """Return the latest step that all workers have checkpointed and, for each rank, whose checkpoint it loads.

        `damaged` lists the (step, worker) pairs of corrupt checkpoints to skip.
        """

    def read(self, step: int, worker: int) -> Checkpoint | None:
        """Read one checkpoint, or return None if it is damaged."""

    def has_same_method(self, checkpoint: Checkpoint) -> bool:
        """Return whether the checkpoint was written with the same exchange method as this job uses."""


class Participant(Protocol):
    """The part of `Exchange` that `MethodTraits` uses."""

    job: Job
    flat: FlatParameters
    status: OwnStatus
    view: JobView

    @property
    def me(self) -> WorkerId: ...

    def allocate_publication(self) -> None: ...

    def publish(self) -> None: ...

    def published(self, block: int = 0) -> list[PublishedWeights]: ...

    def answer(self) -> None: ...

    def release(self, last: bool) -> None: ...


class MethodTraits:
    """Defines how the workers of an exchange method resume, evaluate, stop and restart.

    The defaults describe independent workers, each with its own checkpoints. An `Exchange` subclass sets its `traits`
    attribute to an instance. Launchers get a copy from `Exchange.traits_for`, and workers use `exchange.traits`.

    Args:
        method: method name for error messages.
        has_mass: whether workers and messages carry push-sum weights, which the metrics then track.
        shards: whether the method supports models sharded with FSDP2.
        averages_published: whether evaluation uses the mean of the workers' weight snapshots, rather than the
            parameter server's or any single worker's model.
        has_center: whether the consensus is a central variable. A method with a parameter server always has one.
        saves_pending_updates: whether checkpoints hold the updates that are in transit.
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
    own_checkpoints_only = True
    """Whether a worker can resume only from checkpoints that it wrote itself."""
    resume_together = 0
    """Number of workers that must resume from the same step, or 0 if each chooses its own."""
    _exchange: Participant
    _shard: Shard

    def __init__(
        self,
        method: str = "",
        *,
        has_mass: bool = False,
        shards: bool = False,
        averages_published: bool = True,
        has_center: bool = False,
        saves_pending_updates: bool = False,
    ) -> None:
        self.method = method
        self.has_mass = has_mass
        self.shards = shards
        self.averages_published = averages_published
        self.has_center = has_center or self.servers > 0
        self.saves_pending_updates = saves_pending_updates

    def named(self, method: str) -> Self:
        """Return a copy of these traits with the given method name."""
        traits = copy.copy(self)
        traits.method = method
        return traits

    def of_worker(self, exchange: Participant) -> Self:
        """Return a copy with access to a worker's `Exchange`, which the resume, evaluation and stop methods need."""
        traits = copy.copy(self)
        traits._bind(exchange)
        return traits

    def _bind(self, exchange: Participant) -> None:
        self._exchange = exchange
        self._shard = exchange.job.shard or Shard()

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

    # ---- called by each worker to resume or restart

    def reads_checkpoint(self, resume: bool, restarted: bool) -> bool:
        """Return whether this process loads a checkpoint, given that the job resumes or this worker was restarted."""
        return resume or restarted

    def find_checkpoint[Checkpoint](self, store: CheckpointStore[Checkpoint], resume: bool) -> Checkpoint | None:
        """Select and read this worker's checkpoint. Every worker must call this, even if `resume` is False."""
        return store.newest() if resume else None

    def add_job_step(self, state: dict[str, Any], job_step: Callable[[], int]) -> None:
        """Add the global step to an exchange's `state` dict that was loaded from an older checkpoint without it."""

    def takes_state_of(self, worker: int) -> bool:
        """Return whether to load the full training state, not just the weights, from the given worker's checkpoint."""
        return worker == self._exchange.me.rank

    def first_step(self, own_step: int | None, job_step: int) -> int:
        """Return the step at which this worker resumes.

        Args:
            own_step: the checkpoint's local step, or None if another worker or method wrote the checkpoint.
            job_step: the checkpoint's global step.
        """
        return job_step if own_step is None else own_step

    def started(self, resumed: bool) -> None:
        """Called once the worker has joined the job. `resumed` is true if its weights came from a checkpoint."""

    def checkpoint_is_due(self, job_step: int) -> None:
        """Called at each checkpoint to save any additional state that restarted workers need."""

    # ---- called by each worker around evaluations

    def evaluation_is_due(self, evaluates: bool, evaluate: Callable[[], None], stopping: StopPolicy) -> None:
        """Called at an evaluation step, after this worker has shared a snapshot of its weights.

        Args:
            evaluates: whether this is the worker that evaluates the average of all snapshots.
            evaluate: callback that evaluates immediately. If unused, the trainer evaluates once all snapshots exist.
        """
        if evaluates:
            self._exchange.published()  # called for its side effect: it starts fetching weights from other hosts

    def evaluating(self) -> contextlib.AbstractContextManager[None]:
        """Keep the peers from giving up on this worker. Synchronous workers all enter this, and leave together."""
        return contextlib.nullcontext()

    def evaluation_begins(self) -> None:
        """Called on the worker that runs the evaluation, before it averages all workers' weight snapshots."""

    def between_test_batches(self, own_weights: Tensor) -> None:
        """Respond to peers while the model holds averaged weights for evaluation. `own_weights` are the local ones."""

    # ---- called by each worker at shutdown

    def stopping(self, interrupted: Callable[[], bool], grace_s: float) -> StopPolicy:
        """Return the object that decides when this worker stops after a signal.

        Args:
            interrupted: returns whether this process has received a stop signal.
            grace_s: seconds that the workers have to save a checkpoint after a signal.
        """
        return StopPolicy(self._shard, interrupted)

    def can_leave(self, complete: bool) -> bool:
        """Return whether a stopping worker takes part in producing the final model, rather than just exiting.

        `complete` is true if the worker has taken all its steps.
        """
        return True

    def final_model_failed(self) -> None:
        """Called just before the process exits if the final model was saved but its evaluation failed."""


class RejoiningTraits(MethodTraits):
    """Traits of methods whose restarted or added workers get the current weights from the running job."""

    rejoins = True
    own_checkpoints_only = False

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

    def reads_checkpoint(self, resume: bool, restarted: bool) -> bool:
        """Load a checkpoint only when the job resumes. A restarted worker gets its weights from the running job."""
        return resume and not restarted

    def evaluating(self) -> contextlib.AbstractContextManager[None]:
        """Send heartbeats, so that the launcher and the peers that finish meanwhile wait for this worker."""
        if self.steps_together:  # its failure detector sends them
            return super().evaluating()
        return heartbeats(self._exchange.status.advance_heartbeat, _HEARTBEAT_S)

    def add_job_step(self, state: dict[str, Any], job_step: Callable[[], int]) -> None:
        state["job_step"] = job_step()
