"""Name of a process in a job, and the states through which it passes."""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple

MAX_BLOCKS = 8
"""Largest number of blocks that a member can split its weights into."""


class WorkerId(NamedTuple):
    """One process of a job. Members are ordered by rank.

    Attributes:
        rank: number of the worker.
        generation: number of earlier processes that had this rank.
    """

    rank: int
    generation: int

    def predecessors(self) -> list[WorkerId]:
        """Return the earlier processes with this rank, oldest first."""
        return [WorkerId(self.rank, generation) for generation in range(self.generation)]


class State(IntEnum):
    """Life cycle of a member. The state never decreases."""

    ABSENT = 0
    """The member has not written its control words."""
    STARTING = 1
    """It has taken its rank and prepares to train."""
    JOINING = 2
    """It has no weights and waits for those of a peer."""
    ACTIVE = 3
    """It has weights, and sends and receives messages."""
    LEAVING = 4
    """It hands its mass over to a worker that stays."""
    GONE = 5
    """It has left the job."""


class StopReason(IntEnum):
    """Reason why a member makes no more local steps."""

    NOT_FINISHED = 0
    ALL_STEPS_DONE = 1
    WITHDRAWN = 2
    """It leaves early, after a signal or an error."""


class FinalModel(IntEnum):
    """The part of a member in giving every host of an elastic job the consensus model."""

    NOT_WANTED = 0
    WANTED = 1
    """It has made all its steps, and stays until a member of its host has the model."""
    HELD = 2
    """Its weights are the final model, and other hosts may read them."""


class JobPhase(IntEnum):
    """Life cycle of a gossip job."""

    NOT_BEGUN = 0
    BEGUN = 1
    """A worker has begun to train."""
    STOPPING = 2
    """A worker has decided to stop the training early. This applies to every method."""
    OVER = 3
    """The last worker has left with the consensus model."""
