"""What a trainer does differently for each kind of method: resume, evaluation, stop and the final model.

A trainer calls the operations of `exchange.coordination` and never asks which method it runs. The counterpart for
launchers is in supervision.py.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Sequence
from typing import Any, Protocol, TypeVar

from torch import Tensor

from gosgd.gossip.devices.sharded_replicas import Shard
from gosgd.gossip.job import Job
from gosgd.gossip.lifecycle.stop_barrier import StopBarrier
from gosgd.gossip.lifecycle.stopping import Stopping, StoppingTogether
from gosgd.gossip.membership.job_view import JobView
from gosgd.gossip.membership.member import Member
from gosgd.gossip.membership.published_weights import Published
from gosgd.gossip.membership.status import OwnStatus
from gosgd.gossip.weights.flat_parameters import FlatParameters

_PAUSE = 10
"""Time between two answers to messages during an evaluation, as a multiple of the duration of an answer."""

Checkpoint = TypeVar("Checkpoint")


class CheckpointStore(Protocol[Checkpoint]):
    """The checkpoints of all workers, as a trainer offers them to a method."""

    def newest(self) -> Checkpoint | None:
        """Read the newest checkpoint that suits this worker."""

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
    """The part of `Exchange` that a coordination uses."""

    job: Job
    flat: FlatParameters
    status: OwnStatus
    view: JobView

    @property
    def me(self) -> Member: ...

    def allocate_publication(self) -> None: ...

    def publish(self) -> None: ...

    def published(self, block: int = 0) -> list[Published]: ...

    def answer(self) -> None: ...

    def release(self, last: bool) -> None: ...


class CollectiveParticipant(Participant, Protocol):
    """The part of `Collective` that a coordination uses."""

    def broadcast(self, numbers: Sequence[int]) -> list[int]: ...

    def sum(self, numbers: Sequence[int]) -> list[int]: ...


class Coordination:
    """Coordination of workers that train independent models. Each resumes from its own checkpoints and stops alone.

    Attributes:
        resume_together: number of workers that must resume from the same step, or 0 if each chooses its own.
        own_checkpoints_only: whether the checkpoints of other workers are of no use to this one.
    """

    own_checkpoints_only = True

    def __init__(self, exchange: Participant) -> None:
        self._exchange = exchange
        self._shard = exchange.job.shard or Shard()
        self.resume_together = 0

    # ---- resume and restart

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

    # ---- evaluation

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

    # ---- stop and final model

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


class RejoiningCoordination(Coordination):
    """Coordination of workers that get the weights of the job when they are restarted, for example from a server."""

    own_checkpoints_only = False

    def reads_checkpoint(self, resume: bool, restarted: bool) -> bool:
        """Return whether this is the first process of a job that resumes."""
        return resume and not restarted

    def add_job_step(self, state: dict[str, Any], job_step: Callable[[], int]) -> None:
        """Add the step of the job, which differs from the step of this worker."""
        state["job_step"] = job_step()


class GossipCoordination(RejoiningCoordination):
    """Coordination of gossip workers. No process but the workers has weights, so they keep a copy for restarts."""

    _answer_at = 0.0

    def reads_checkpoint(self, resume: bool, restarted: bool) -> bool:
        """Return whether the job resumes and, for a restarted worker, whether no peer has weights to send yet."""
        if not restarted:
            return resume
        (begun,) = self._shard.agree(self._exchange.view.has_begun())
        return resume and not begun

    def started(self, resumed: bool) -> None:
        """Publish the weights of a resumed worker, or reserve the memory for later publications."""
        if resumed:
            self._exchange.publish()
        elif self._exchange.me.generation == 0:
            self._exchange.allocate_publication()  # before further message slots can take its shared memory

    def checkpoint_is_due(self, job_step: int) -> None:
        """Publish the weights with which the job continues if all its workers die at once."""
        if not self._exchange.status.has_published(job_step):  # an evaluation may have been due at the same step
            self._exchange.publish()

    def evaluation_begins(self) -> None:
        """Answer messages after the first batch."""
        self._answer_at = 0.0

    def between_test_batches(self, own_weights: Tensor) -> None:
        """Answer messages from time to time."""
        exchange = self._exchange
        if self._shard.any(time.monotonic() >= self._answer_at):
            began = time.monotonic()
            with exchange.flat.replaced(own_weights):
                exchange.answer()
            self._answer_at = time.monotonic() + _PAUSE * (time.monotonic() - began)

    def final_model_failed(self) -> None:
        """End the job. Otherwise a restarted worker would replace the final model by weights of its own."""
        if self._shard.count == 1:
            self._exchange.release(last=True)


class CollectiveCoordination(Coordination):
    """Coordination of workers that make every step together. They resume, evaluate and stop at the same step.

    Args:
        equal_weights: whether the method needs equal weights on all workers when it begins.
    """

    own_checkpoints_only = False
    _exchange: CollectiveParticipant

    def __init__(self, exchange: CollectiveParticipant, equal_weights: bool = False) -> None:
        super().__init__(exchange)
        self._equal_weights = equal_weights
        self.resume_together = exchange.job.workers

    def find_checkpoint(self, store: CheckpointStore[Checkpoint], resume: bool) -> Checkpoint | None:
        """Read the checkpoint that rank 0 selects for this worker. The value of `resume` on rank 0 applies."""
        exchange = self._exchange
        workers = exchange.job.workers
        rank = exchange.job.rank
        damaged: set[tuple[int, int]] = set()
        while True:
            common = store.newest_common(damaged) if resume and rank == 0 else None
            choice = [-1] * (1 + workers) if common is None else [common[0], *common[1]]
            step, *sources = self._shard.agree(*exchange.broadcast(choice))
            if step < 0:
                return None
            found = store.read(step, sources[rank])
            if found is not None and self._equal_weights and not store.has_same_method(found):
                found = store.read(step, sources[0])
            failed = exchange.sum([found is None and other == rank for other in range(workers)])
            if not any(failed):
                return found
            damaged |= {(step, source) for source, failure in zip(sources, failed, strict=True) if failure}

    def takes_state_of(self, worker: int) -> bool:
        """Return True: a worker without a checkpoint of its own continues as a copy of another one."""
        return True

    def first_step(self, own_step: int | None, job_step: int) -> int:
        """Return the step of rank 0. The checkpoints of unequal gossip workers contain different ones."""
        return self._exchange.broadcast([job_step])[0]

    def evaluation_is_due(self, evaluates: bool, evaluate: Callable[[], None], stopping: Stopping) -> None:
        """Evaluate now, or wait for the worker that does. It broadcasts 1 while it works, and 0 at the end."""
        evaluate()
        while self._exchange.broadcast([0])[0]:
            stopping.requested()  # passes a signal on to the worker that evaluates

    def evaluation_begins(self) -> None:
        """Wait until all workers have published their weights."""
        self._exchange.broadcast([1])

    def between_test_batches(self, own_weights: Tensor) -> None:
        """Send the waiting workers a message, so that the process group does not time out."""
        self._exchange.broadcast([1])

    def stopping(self, interrupted: Callable[[], bool], grace_s: float) -> Stopping:
        """Return the object that stops all workers before the same step."""
        job = self._exchange.job
        if job.workers == 1:
            return super().stopping(interrupted, grace_s)
        process = job.rank * self._shard.count + self._shard.index
        barrier = StopBarrier(job.store("stop"), process, job.workers * self._shard.count, grace_s / 2)
        return StoppingTogether(self._shard, interrupted, barrier)

    def can_leave(self, complete: bool) -> bool:
        """Return `complete`. After a stop the workers may be at different steps, so no average is possible."""
        return complete
