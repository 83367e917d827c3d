"""Chooses the checkpoint from which a worker resumes, and what it takes from it."""

from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import Any, Protocol

from gosgd.gossip.methods.collaborators.participant import Participant
from gosgd.gossip.methods.collaborators.snapshots import Snapshots
from gosgd.gossip.weights.sharded_replicas import Shard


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


class Resumption:
    """The trainer's questions about checkpoints. Workers that step together have interchangeable ones.

    Attributes:
        own_checkpoints_only: whether a worker can resume only from checkpoints that it wrote itself.
        together: number of workers that must resume from the same step, or 0 if each chooses its own.
        keeps_own_weights: whether each worker resumes from its own checkpoint's weights, and not from the newest ones.
        server_folder: where a parameter server keeps its checkpoints. Set it before `start`.
    """

    keeps_own_weights = True
    saves_pending_updates = False

    def __init__(self, exchange: Participant, snapshots: Snapshots) -> None:
        self._exchange, self._snapshots, self._traits = exchange, snapshots, exchange.traits
        self._shard = exchange.job.shard or Shard()
        self.own_checkpoints_only = not (self._traits.rejoins or self._traits.steps_together)
        self.together = exchange.job.workers if self._traits.collective else 0
        self.server_folder: Path | None = None

    def reads_checkpoint(self, resume: bool, restarted: bool) -> bool:
        """Return whether this process loads a checkpoint, given that the job resumes or this worker was restarted."""
        if not restarted:
            return resume
        if self._traits.pushes:  # unless a peer can already send weights
            (begun,) = self._shard.agree(self._exchange.view.has_begun())
            return resume and not begun
        return not self._traits.servers  # `balanced_sync` falls back on it if no peer has the training state

    def find_checkpoint[Checkpoint](self, store: CheckpointStore[Checkpoint], resume: bool) -> Checkpoint | None:
        """Select and read this worker's checkpoint. Every worker must call this, even if `resume` is False."""
        if not resume:
            return None
        return store.furthest() if self._traits.steps_together else store.newest()

    def first_step(self, own_step: int | None, job_step: int) -> int:
        """Return the step at which this worker resumes. `own_step` is None if another worker or method has saved."""
        return job_step if own_step is None or self._traits.steps_together else own_step

    def started(self, resumed: bool) -> None:
        """Call this after `start`. If all gossip workers fail at once, they recover from their weight snapshots."""
        if self._traits.pushes and resumed:
            self._snapshots.publish()
        elif self._traits.pushes and self._exchange.me.generation == 0:
            self._exchange.publishing.allocate()  # now, before message buffers use up the shared memory

    def checkpoint_is_due(self, job_step: int) -> None:
        """Renew that snapshot, unless an evaluation at this step has done so."""
        if self._traits.pushes and not self._exchange.status.has_published(job_step):
            self._snapshots.publish()

    def save_pending_updates(self) -> dict[str, Any]:
        """Return checkpoint entries for the updates in transit, if `saves_pending_updates`."""
        return {}

    def restore_pending_updates(self, state: dict[str, Any], states: Iterable[dict[str, Any]], is_own: bool) -> None:
        """Restore them from the loaded checkpoint and from the newest of each worker."""
