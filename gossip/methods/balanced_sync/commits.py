"""Commit protocol that makes every worker apply each all-reduced gradient exactly once.

An all-reduce can succeed on some workers and fail on others, so a worker does not apply the result immediately. It
first joins a small all-gather, whose success proves that every worker has the result, and only then *commits*. If the
all-gather fails, the worker asks its peers in the next process group whether any of them committed. If so, it commits
its pending result too; otherwise the all-reduce is repeated.

This module never blocks, so that tests can explore every interleaving.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple


class CommitState(NamedTuple):
    """A worker's position in the commit protocol, which is all-gathered when a new process group forms."""

    in_job: bool  # True once synced with a process group; False for freshly initialized or checkpointed state
    steps: int
    sums: int  # all-reduces committed since the last optimizer step, which may have several backward passes
    committed: str  # ID of the last committed all-reduce; workers with the same ID have the same state
    pending: str | None = None  # ID of an all-reduce that has completed locally but is not committed yet

    @property
    def progress(self) -> tuple[bool, int, int]:
        """Sort key for finding the most advanced worker. A running job takes priority over any checkpoint."""
        return self.in_job, self.steps, self.sums


class CatchUpAction(Enum):
    """How a worker catches up with the most advanced worker of a new process group."""

    CONTINUE = auto()
    COMMIT = auto()
    """Commit the pending all-reduce result."""
    RECEIVE = auto()
    """Load the full training state from the most advanced worker."""


class CommitTracker:
    """Tracks one worker's pending and committed gradient all-reduces.

    Args:
        name: ID of the worker's initial state, unique among all workers.
    """

    def __init__(self, name: str, steps: int) -> None:
        self.standing = CommitState(False, steps, 0, name)  # this worker's current commit state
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
        """Drop the pending all-reduce, once it is known that no worker will commit it."""
        self.standing = self.standing._replace(pending=None)

    def count_step(self, steps: int) -> None:
        self.standing = self.standing._replace(steps=steps, sums=0)

    def received(self, source: CommitState) -> None:
        """Adopt the commit state of the worker whose training state was just loaded."""
        self.standing = source._replace(pending=None)


def reconcile(states: Sequence[CommitState]) -> tuple[int, list[CatchUpAction]]:
    """Return the index of a new group's most advanced worker, and each worker's catch-up action."""
    source_index = max(range(len(states)), key=lambda index: states[index].progress)
    most_advanced = states[source_index]

    def choose_action(state: CommitState) -> CatchUpAction:
        if (state.committed, state.steps) == (most_advanced.committed, most_advanced.steps):
            return CatchUpAction.CONTINUE
        return CatchUpAction.COMMIT if state.pending == most_advanced.committed else CatchUpAction.RECEIVE

    return source_index, [choose_action(state) for state in states]
