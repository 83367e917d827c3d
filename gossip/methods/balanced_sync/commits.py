"""Commit protocol that makes every worker apply each all-reduced gradient exactly once.

An all-reduce can succeed on some workers and fail on others, so a worker does not apply the result immediately. It
first joins a small all-gather, whose success proves that every worker has the result, and only then *commits*. If the
all-gather fails, the worker asks its peers in the next process group whether any of them committed. If so, it commits
its pending result too; otherwise the all-reduce is repeated.

This module never blocks, so that tests can explore every interleaving.
"""

from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple


class CommitState(NamedTuple):
    """Records which gradient all-reduces a worker has applied. Workers compare this when a new process group forms."""

    in_job: bool  # True once synced with a process group; False for freshly initialized or checkpointed state
    steps: int
    sums: int  # all-reduces applied since the last optimizer step, one per synchronized backward pass
    committed: str  # ID of the last applied all-reduce; workers with the same ID have the same training state
    pending: str | None = None  # ID of an all-reduce that finished here, but may have failed on other workers

    @property
    def progress(self) -> tuple[bool, int, int]:
        """Sort key for choosing whose state to copy. Workers already training outrank any that loaded a checkpoint."""
        return self.in_job, self.steps, self.sums


class CatchUpAction(Enum):
    """How a worker catches up with the most advanced worker of a new process group."""

    CONTINUE = auto()
    COMMIT = auto()
    """Apply the all-reduce result that this worker was holding back, because a peer has already applied it."""
    RECEIVE = auto()
    """Load the full training state from the most advanced worker."""


class CommitTracker:
    """Tracks which gradient all-reduces have only finished locally (pending), and which were applied (committed).

    Args:
        name: ID of the worker's initial state, unique among all workers.
    """

    def __init__(self, name: str, steps: int) -> None:
        self.standing = CommitState(False, steps, 0, name)
        self._group_id = ""
        self._all_reduce_count = 0

    def enter_group(self, name: str) -> None:
        """Record that all workers of a new process group are in sync. `name` must be unique to that group."""
        self._group_id, self._all_reduce_count = name, 0
        self.standing = self.standing._replace(in_job=True)

    def mark_pending(self) -> None:
        """Mark a locally completed all-reduce as pending, before asking the peers whether they completed it too."""
        self._all_reduce_count += 1
        self.standing = self.standing._replace(pending=f"{self._group_id}/{self._all_reduce_count}")

    def commit(self) -> None:
        state = self.standing
        assert state.pending is not None
        self.standing = state._replace(sums=state.sums + 1, committed=state.pending, pending=None)

    def discard(self) -> None:
        """Forget the locally finished all-reduce, once it is known that no worker will apply its result."""
        self.standing = self.standing._replace(pending=None)

    def count_step(self, steps: int) -> None:
        self.standing = self.standing._replace(steps=steps, sums=0)

    def received(self, source: CommitState) -> None:
        """After loading a peer's training state, copy its step count and the ID of its last applied all-reduce."""
        self.standing = source._replace(pending=None)


def reconcile(states: Sequence[CommitState]) -> tuple[int, list[CatchUpAction]]:
    """Return the index of the worker that has trained furthest, and how each worker must catch up with it."""
    source_index = max(range(len(states)), key=lambda index: states[index].progress)
    most_advanced = states[source_index]

    def choose_action(state: CommitState) -> CatchUpAction:
        if (state.committed, state.steps) == (most_advanced.committed, most_advanced.steps):
            return CatchUpAction.CONTINUE
        return CatchUpAction.COMMIT if state.pending == most_advanced.committed else CatchUpAction.RECEIVE

    return source_index, [choose_action(state) for state in states]
