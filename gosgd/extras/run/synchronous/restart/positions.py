"""Names for places in the training loop of a script, and for those at which a checkpoint is saved."""

from __future__ import annotations

from enum import Enum, IntEnum, auto
from typing import NamedTuple

from gosgd.extras.run.ranks.status import Position


class Phase(IntEnum):
    """The last thing that the loop has done."""

    AFTER_BACKWARD = 0
    AFTER_UPDATE = 1


_PHASES = tuple(Phase)


class LoopPosition(NamedTuple):
    """A place in the loop. It is the same in all processes, and later places are greater.

    Attributes:
        passes: the backward passes through DDP so far.
    """

    passes: int
    phase: Phase

    @classmethod
    def from_number(cls, number: int) -> LoopPosition:
        """Return the position that has this `number`."""
        return cls(number // 2, _PHASES[number % 2])

    @property
    def number(self) -> int:
        """The position as one integer, in which form journals, checkpoints and `Position.step` store it."""
        return 2 * self.passes + self.phase

    def for_status(self) -> Position:
        """Return the position in the form in which a rank publishes it."""
        return Position(1, 0, self.number)

    def after_backward(self) -> LoopPosition:
        """Return the position after the next backward pass."""
        return LoopPosition(self.passes + 1, Phase.AFTER_BACKWARD)

    def after_update(self) -> LoopPosition:
        """Return the position after the next optimizer step. One without a backward pass counts as that pass."""
        if self.phase is Phase.AFTER_UPDATE:
            return self.after_backward()
        return LoopPosition(self.passes, Phase.AFTER_UPDATE)


FIRST_POSITION = LoopPosition(0, Phase.AFTER_BACKWARD)


class SavePoint(Enum):
    """The line at which a checkpoint is saved.

    Between an optimizer step and the next forward pass the position stays the same, but the script still changes its
    state: it steps a scheduler, or updates a moving average. A resume has to count each such change once.
    """

    STEP_START = auto()
    """At the first forward pass of a step, or later in that step before its update. All changes are complete."""
    IN_COLLECTIVE = auto()
    """Between two steps, in a collective operation of the script that a resume can find again."""
    AFTER_UPDATE = auto()
    """At any other line between two steps, such as the end of the script."""


class SavedAt(NamedTuple):
    """The place of a checkpoint in the script.

    Attributes:
        updates: the optimizer steps that its weights contain.
        collective: with `SavePoint.IN_COLLECTIVE`, the name of that operation in the journal.
    """

    position: LoopPosition
    updates: int
    point: SavePoint
    collective: str | None = None
