"""Worker identifiers, and the life-cycle states of workers and jobs."""

from enum import IntEnum
from typing import NamedTuple

MAX_BLOCKS = 32
"""Maximum number of blocks that the weight vector can be split into."""


class WorkerId(NamedTuple):
    """Identifies a worker process by its rank and its generation, the number of earlier processes with that rank."""

    rank: int
    generation: int

    def predecessors(self) -> list[WorkerId]:
        """Return the earlier processes with this rank, oldest first."""
        return [WorkerId(self.rank, generation) for generation in range(self.generation)]


class State(IntEnum):
    """Life cycle of a worker. States only advance, except that a diverged worker returns from ACTIVE to JOINING."""

    ABSENT = 0
    """The worker has not written its status to shared memory yet."""
    STARTING = 1
    """The worker has claimed its rank and is preparing to train."""
    JOINING = 2
    """The worker is waiting to receive weights from a peer."""
    ACTIVE = 3
    """The worker has weights and is exchanging messages."""
    LEAVING = 4
    """The worker is sending its model and all its push-sum weight to a remaining worker before it exits."""
    GONE = 5
    """The worker has left the job."""


class RangeRequest(IntEnum):
    """What a worker asks of its peers if their `modulo` messages for a block have been out of range."""

    NONE = 0
    DOUBLE = 1
    QUADRUPLE = 2
    EXACT = 3


class StopReason(IntEnum):
    """The reason why a worker has stopped training."""

    NOT_FINISHED = 0
    ALL_STEPS_DONE = 1
    WITHDRAWN = 2
    """The worker stopped early because of a signal or an error."""


class FinalModel(IntEnum):
    """A worker's role in distributing the final consensus model to every host of an elastic job."""

    NOT_WANTED = 0
    WANTED = 1
    """The worker has finished training, and waits until a worker on its host has the final model."""
    HELD = 2
    """The worker holds the final model, and other hosts may read it."""


class JobPhase(IntEnum):
    """Life cycle of a gossip job."""

    NOT_BEGUN = 0
    BEGUN = 1
    """At least one worker has started training."""
    STOPPING = 2
    """A worker has triggered early stopping. This phase is used by all methods, not only gossip."""
    OVER = 3
    """The last worker has finished, and its weights are the job's final model."""
