"""Identifies positions in a script's training loop, and the points at which a checkpoint can be saved."""

from enum import Enum, IntEnum, auto
from typing import NamedTuple

from gosgd.extras.run.ranks.status import Position


class Phase(IntEnum):
    """Whether the training loop last ran a backward pass or an optimizer step."""

    AFTER_BACKWARD = 0
    AFTER_UPDATE = 1


_PHASES = tuple(Phase)


class LoopPosition(NamedTuple):
    """A position in the training loop. It has the same value on all ranks, and later positions compare greater."""

    passes: int  # backward passes through DDP so far
    phase: Phase

    @classmethod
    def from_number(cls, number: int) -> LoopPosition:
        return cls(number // 2, _PHASES[number % 2])

    @property
    def number(self) -> int:
        """The position encoded as one integer, as stored in journals, checkpoints and `Position.step`."""
        return 2 * self.passes + self.phase

    def for_status(self) -> Position:
        return Position(1, 0, self.number)

    def after_backward(self) -> LoopPosition:
        return LoopPosition(self.passes + 1, Phase.AFTER_BACKWARD)

    def after_update(self) -> LoopPosition:
        """Return the position after an optimizer step. A second one in a row advances it like a backward pass."""
        if self.phase is Phase.AFTER_UPDATE:
            return self.after_backward()
        return LoopPosition(self.passes, Phase.AFTER_UPDATE)


FIRST_POSITION = LoopPosition(0, Phase.AFTER_BACKWARD)


class SavePoint(Enum):
    """Where in the training loop a checkpoint was saved.

    The position does not change between an optimizer step and the next forward pass, but the script may still step a
    scheduler or update an EMA there. A resume must apply each such change exactly once.
    """

    STEP_START = auto()
    """In a step, from its first forward pass until its optimizer step. All changes between steps have been applied."""
    IN_COLLECTIVE = auto()
    """Between two steps, inside one of the script's collective operations, which a replay can identify."""
    AFTER_UPDATE = auto()
    """Anywhere else between two steps, such as at the end of the script."""


class SavedAt(NamedTuple):
    """The point in the script at which a checkpoint was saved.

    Attributes:
        updates: the number of optimizer steps applied to the checkpoint's weights.
        collective: for `SavePoint.IN_COLLECTIVE`, the name of the collective operation in the journal.
    """

    position: LoopPosition
    updates: int
    point: SavePoint
    collective: str | None = None
