"""Traits of synchronous methods such as `fully_sync` and `persyn`, whose workers share one process group."""

import contextlib
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any, Protocol

import torch

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import COLLECTIVE_TIMEOUT_S, Job
from gosgd.gossip.runtime.lifecycle.evaluation_barrier import EvaluationBarrier
from gosgd.gossip.runtime.lifecycle.stop_barrier import StopBarrier
from gosgd.gossip.runtime.lifecycle.stopping import StopPolicy, SynchronizedStopPolicy
from gosgd.gossip.runtime.traits.base import CheckpointStore, Failure, MethodTraits, Participant, Reaction
from gosgd.utils.errors import UserError


class CollectiveParticipant(Participant, Protocol):
    """The part of `Collective` that `LockstepTraits` uses."""

    options: Any

    def broadcast(self, numbers: Sequence[int]) -> list[int]: ...

    def sum(self, numbers: Sequence[int]) -> list[int]: ...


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
    own_checkpoints_only = False
    _exchange: CollectiveParticipant

    def __init__(
        self, method: str = "", *, equal_weights: bool = False, replicates: bool = False, **traits: bool
    ) -> None:
        super().__init__(method, **traits)
        self._equal_weights = equal_weights
        self._replicates = replicates

    def _bind(self, exchange: Participant) -> None:
        super()._bind(exchange)
        self.resume_together = exchange.job.workers

    # ---- called by the launcher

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

    # ---- called by each worker

    def find_checkpoint[Checkpoint](self, store: CheckpointStore[Checkpoint], resume: bool) -> Checkpoint | None:
        """Load a checkpoint from the same step on all workers. Rank 0 decides whether to resume, and from where."""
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
            checkpoint = store.read(step, sources[rank])
            if checkpoint is not None and self._equal_weights and not store.has_same_method(checkpoint):
                checkpoint = store.read(step, sources[0])
            failed = exchange.sum([checkpoint is None and other == rank for other in range(workers)])
            if not any(failed):
                return checkpoint
            damaged |= {(step, source) for source, failure in zip(sources, failed, strict=True) if failure}

    def takes_state_of(self, worker: int) -> bool:
        """Return True: a worker without a checkpoint of its own continues as a copy of another one."""
        return True

    def first_step(self, own_step: int | None, job_step: int) -> int:
        """Use rank 0's step, because checkpoints written by a gossip method can have different steps per worker."""
        return self._exchange.broadcast([job_step])[0]

    def evaluation_is_due(self, evaluates: bool, evaluate: Callable[[], None], stopping: StopPolicy) -> None:
        """Evaluate now, or wait for the evaluating worker."""
        self._exchange.sum([0])  # barrier: the weight snapshots must exist before they are averaged
        with self.evaluating():
            evaluate()

    def evaluating(self) -> contextlib.AbstractContextManager[None]:
        return super().evaluating() if self._exchange.job.workers == 1 else self._evaluation_barrier.evaluating()

    @cached_property
    def _evaluation_barrier(self) -> EvaluationBarrier:
        job, timeout = self._exchange.job, self._exchange.options.collective_timeout()
        timeout_s = COLLECTIVE_TIMEOUT_S if timeout is None else timeout.total_seconds()
        return EvaluationBarrier(job.store("evaluation"), job.workers * self._shard.count, timeout_s)

    def stopping(self, interrupted: Callable[[], bool], grace_s: float) -> StopPolicy:
        job = self._exchange.job
        if job.workers == 1:
            return super().stopping(interrupted, grace_s)
        process = job.rank * self._shard.count + self._shard.index
        barrier = StopBarrier(job.store("stop"), process, job.workers * self._shard.count, grace_s / 2)
        return SynchronizedStopPolicy(self._shard, interrupted, barrier)

    def can_leave(self, complete: bool) -> bool:
        """Skip the final average after an interruption, because the workers may be at different steps."""
        return complete
