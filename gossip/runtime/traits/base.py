"""The one description of a method's kind. Launchers and trainers call its operations, and never ask which method runs.

The base class describes workers that train independent models. Each other kind has a file beside this one.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, ClassVar, Literal, Protocol, TypeVar

import torch
from torch import Tensor
from typing_extensions import Self

from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.membership.published_weights import Published
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.membership.status import OwnStatus
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.stopping import Stopping
from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.sharded_replicas import Shard

Checkpoint = TypeVar("Checkpoint")


@dataclass(frozen=True)
class Failure:
    """The situation of a job in which processes have failed.

    Attributes:
        of_server: whether the server is one of these processes.
        others_run: whether a worker of this launcher is still running.
        job_is_ending: whether a worker has made all its steps.
        has_final_model: whether the job has written its final model.
    """

    of_server: bool
    others_run: bool
    job_is_ending: bool
    has_final_model: bool


class Reaction(Enum):
    """What a launcher does after a `Failure`."""

    RESTART = auto()
    """Restart the failed processes while the others go on."""
    RESTART_ALL = auto()
    """End all workers, and start them again from their newest common checkpoint."""
    CONTINUE = auto()
    """Let the others end the job. A failed worker is started again only if none of them writes the final model."""
    FINISH = auto()
    """End the remaining processes. The job has succeeded."""


class JobCannotContinueError(Exception):
    """A method has lost something without which its job has to end. The text says what the user can do."""


class CheckpointStore(Protocol[Checkpoint]):
    """The checkpoints of all workers, as a trainer offers them to a method."""

    def newest(self) -> Checkpoint | None:
        """Read the newest checkpoint that suits this worker."""

    def furthest(self) -> Checkpoint | None:
        """Read the checkpoint with the newest weights."""

    def newest_common(self, damaged: Collection[tuple[int, int]]) -> tuple[int, Sequence[int]] | None:
        """Return the newest step that all workers have saved, and for each rank the worker whose file it reads.

        Args:
            damaged: pairs of a step and a worker whose files must not be used.
        """

    def read(self, step: int, worker: int) -> Checkpoint | None:
        """Read one checkpoint, or return None if it is damaged."""

    def has_same_method(self, checkpoint: Checkpoint) -> bool:
        """Return whether the method of this job has written a checkpoint."""


class Participant(Protocol):
    """The part of `Exchange` that a kind uses."""

    job: Job
    flat: FlatParameters
    status: OwnStatus
    view: JobView

    @property
    def me(self) -> WorkerId: ...

    def allocate_publication(self) -> None: ...

    def publish(self) -> None: ...

    def published(self, block: int = 0) -> list[Published]: ...

    def answer(self) -> None: ...

    def release(self, last: bool) -> None: ...


class MethodTraits:
    """Workers that train independent models. Each resumes from its own checkpoints, and stops and restarts alone.

    A method names its kind as `Exchange.kind`. A launcher gets it from `Exchange.supervision`. A trainer gets it as
    `exchange.coordination`, which also has the operations of a worker.

    Args:
        method: name of the method, for messages.
        has_mass: whether workers and messages have mass, for which the metrics account.
        shards: whether the method exchanges models that FSDP2 shards over the processes of a worker.
        averages_published: whether the consensus is the mean of published weights, rather than a central variable or
            any worker's model.
    """

    steps_together: ClassVar[bool] = False
    """Whether all workers make every step together."""
    divides_batches: ClassVar[bool] = False
    """Whether the workers compute parts of one common batch, which a trainer lets the exchange choose."""
    pushes: ClassVar[bool] = False
    """Whether workers send each other messages without waiting."""
    rejoins: ClassVar[bool] = False
    """Whether a restarted worker receives its weights from the job instead of a checkpoint."""
    survives_any_loss: ClassVar[bool] = False
    """Whether the remaining workers finish the job after the loss of any host, or of the launcher."""
    servers: ClassVar[int] = 0
    """Number of server processes that the launcher starts beside the workers."""
    rendezvous: ClassVar[Literal["static", "c10d"]] = "static"
    """Backend of torchrun's rendezvous. With `static` every host keeps its ranks; `c10d` restarts all hosts."""
    network: ClassVar[Literal["none", "sockets", "nixl", "process group"]] = "none"
    """What connects the workers of different hosts."""
    own_checkpoints_only = True
    """Whether the checkpoints of other workers are of no use to a worker."""
    resume_together = 0
    """Number of workers that must resume from the same step, or 0 if each chooses its own."""
    _exchange: Participant
    _shard: Shard

    def __init__(
        self, method: str = "", *, has_mass: bool = False, shards: bool = False, averages_published: bool = True
    ) -> None:
        self.method = method
        self.has_mass = has_mass
        self.shards = shards
        self.averages_published = averages_published

    def named(self, method: str) -> Self:
        """Return this kind with the name that the user has given to the method."""
        kind = copy.copy(self)
        kind.method = method
        return kind

    def of_worker(self, exchange: Participant) -> Self:
        """Return this kind with the operations of one worker."""
        kind = copy.copy(self)
        kind._bind(exchange)
        return kind

    def _bind(self, exchange: Participant) -> None:
        self._exchange = exchange
        self._shard = exchange.job.shard or Shard()

    # ---- for the launcher: before the start

    def check_host(self) -> None:
        """Check that the processes of the method can run on this host.

        Raises:
            UserError: they cannot.
        """

    def check_network(self) -> None:
        """Check that this host can exchange weights with others.

        Raises:
            UserError: it cannot.
        """

    def why_none_can_join(self) -> str | None:
        """Return why another launcher cannot add workers to a running job, or None if it can."""
        return "its workers do not exchange while they train"

    def check_unequal_speeds(self) -> None:
        """Check that some workers can make fewer steps than others.

        Raises:
            UserError: they cannot.
        """

    def supports_replication(self) -> bool:
        """Return whether a worker can be a group of processes, of which only the first exchanges weights."""
        return True

    def members_on_first_host(self, here: int, workers: int) -> int:
        """Return the number of workers that have control words and memory on the host of worker 0.

        Args:
            here: workers that run on this host.
            workers: workers of the whole job.
        """
        return here

    def serve_in_this_process(self, directory: ShmDirectory) -> None:
        """Run the servers of a job in threads, for a short job without restarts."""

    def join_group_of_shards(self, job: Job, device: torch.device) -> None:
        """Create the default process group for the processes of a sharded worker.

        The group has no processes of other workers, so that each worker can be restarted alone.
        """
        job.process_group(device, own_replica=True)

    # ---- for the launcher: during the job

    def completed_steps(self, view: JobView, here: int, workers: int) -> int:
        """Return the steps that the weights of this host's workers contain together.

        A restarted worker repeats the steps since its checkpoint, so only the newest process of each rank counts.
        """
        return sum(view.status(member).step for member in view.members())

    def react(self, failure: Failure) -> Reaction:
        """Return the reaction to a failure.

        Raises:
            JobCannotContinueError: the job has to end.
        """
        return Reaction.RESTART

    def continue_without_founder(self, directory: ShmDirectory, rank: int) -> bool:
        """Tell the workers not to wait for a founder that ended before it joined. Return whether they can go on."""
        directory.give_up(rank)
        return True

    def can_spare_a_worker(self) -> bool:
        """Return whether the other workers can complete the job if one refuses to start again."""
        return False

    def ends_with_final_model(self, complete: bool) -> bool:
        """Return whether workers that end in order write a final model.

        Args:
            complete: whether they have made all their steps.
        """
        return True

    # ---- for a worker: resume and restart

    def reads_checkpoint(self, resume: bool, restarted: bool) -> bool:
        """Return whether this process begins from a checkpoint.

        Args:
            resume: whether the job continues an earlier one.
            restarted: whether an earlier process of this job had the same rank.
        """
        return resume or restarted

    def find_checkpoint(self, store: CheckpointStore[Checkpoint], resume: bool) -> Checkpoint | None:
        """Choose and read the checkpoint of this worker. Every worker calls this, also if `resume` is False."""
        return store.newest() if resume else None

    def add_job_step(self, state: dict[str, Any], job_step: Callable[[], int]) -> None:
        """Complete the method's state from a checkpoint of the first release, which lacks the step of the job."""

    def takes_state_of(self, worker: int) -> bool:
        """Return whether this worker takes more than the weights from a worker's checkpoint, such as the optimizer."""
        return worker == self._exchange.me.rank

    def first_step(self, own_step: int | None, job_step: int) -> int:
        """Return the step count with which this worker continues from a checkpoint.

        Args:
            own_step: the count in the checkpoint, if this worker has written it with this method.
            job_step: the step of the job in the checkpoint.
        """
        return job_step if own_step is None else own_step

    def started(self, resumed: bool) -> None:
        """Prepare for later restarts, after the worker has joined the job.

        Args:
            resumed: whether the worker has begun from a checkpoint.
        """

    def checkpoint_is_due(self, job_step: int) -> None:
        """Keep what a restart within this job needs in addition to the checkpoint."""

    # ---- for a worker: evaluation

    def evaluation_is_due(self, evaluates: bool, evaluate: Callable[[], None], stopping: Stopping) -> None:
        """Go on after this worker has published its weights for an evaluation.

        Args:
            evaluates: whether this worker evaluates the consensus.
            evaluate: evaluates now if this worker has to. Otherwise the trainer does so when all have published.
        """
        if evaluates:
            self._exchange.published()  # requests the weights of other hosts

    def evaluation_begins(self) -> None:
        """Prepare for reading the published weights. Only the worker that evaluates calls this."""

    def between_test_batches(self, own_weights: Tensor) -> None:
        """Serve the other workers during an evaluation.

        Args:
            own_weights: the weights of this worker, while its model has those of the consensus.
        """

    # ---- for a worker: stop and final model

    def stopping(self, interrupted: Callable[[], bool], grace_s: float) -> Stopping:
        """Return the object that decides when this worker stops after a signal.

        Args:
            interrupted: returns whether this process has received a stop signal.
            grace_s: time that the workers have to save after a signal.
        """
        return Stopping(self._shard, interrupted)

    def can_leave(self, complete: bool) -> bool:
        """Return whether the worker can leave in order, so that the last one has a final model. If not, it abandons.

        Args:
            complete: whether it has made all its steps.
        """
        return True

    def final_model_failed(self) -> None:
        """React to an error in the evaluation of the final model, which has been written. The process ends next."""


class RejoiningTraits(MethodTraits):
    """Workers that get the weights of the job when they are restarted or added."""

    rejoins = True
    own_checkpoints_only = False

    def why_none_can_join(self) -> str | None:
        """Accept further workers."""
        return None

    def completed_steps(self, view: JobView, here: int, workers: int) -> int:
        """Return the steps of all processes, and this host's part of the steps of an earlier job."""
        made = view.total_steps()
        earlier = view.total_steps(earlier=True) - made
        return max(made + earlier * here // workers, view.steps_on_all_hosts())

    def can_spare_a_worker(self) -> bool:
        """Return True: the others make up for its steps."""
        return True

    def reads_checkpoint(self, resume: bool, restarted: bool) -> bool:
        """Return whether this is the first process of a job that resumes."""
        return resume and not restarted

    def add_job_step(self, state: dict[str, Any], job_step: Callable[[], int]) -> None:
        """Add the step of the job, which differs from the step of this worker."""
        state["job_step"] = job_step()
