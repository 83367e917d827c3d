"""The choice between equal steps and more steps for fast workers, and what the user is told about it."""

from __future__ import annotations

import logging
from typing import NamedTuple

from gosgd.trainers.scripts.config import Steps
from gosgd.trainers.scripts.ranks.ranks import Ranks

_log = logging.getLogger("gosgd")

NOTE = logging.WARNING - 1
"""Level of the lines that the launcher shows although they are no warnings."""


class Obstacle(NamedTuple):
    """A reason for equal steps.

    Attributes:
        fact: what the script does.
        remedy: what would allow more steps for fast workers.
        is_certain: whether they are impossible. Otherwise they are not known to be safe, and the user may insist.
    """

    fact: str
    remedy: str
    is_certain: bool = False


class StepMode:
    """The mode of one training, which all its ranks share.

    Args:
        asked: what the user has chosen.
        is_announced: whether to tell the user about the choice.

    Attributes:
        is_chosen: whether the mode is known. The first steps are equal in any case.
        accumulation: batches in one step.
    """

    def __init__(self, ranks: Ranks, training: int, asked: Steps, is_announced: bool = True) -> None:
        self._ranks = ranks
        self._board = ranks.board
        self.asked = asked
        self._is_announced = is_announced
        self._by_speed_record = f"by-speed-{training}"
        self._equal_record = f"equal-{training}"
        self._unequal_record = f"unequal-{training}"
        self._has_unequal_steps = False
        self.is_chosen = False
        self.by_speed = False
        self.accumulation = 1
        if ranks.own.generation or ranks.is_guest:
            if accumulation := ranks.group.agree(lambda: int(self._board.get(self._by_speed_record) or 0)):
                self.is_chosen, self.by_speed, self.accumulation = True, True, accumulation
            self.follow_equal()

    @property
    def is_equal(self) -> bool:
        """Whether equal steps have been chosen."""
        return self.is_chosen and not self.by_speed

    def follow_equal(self) -> None:
        """Make equal steps if another rank has found a reason for them."""
        if self._ranks.group.agree(lambda: self._board.has(self._equal_record)):
            self.is_chosen, self.by_speed = True, False

    def choose_by_speed(self, accumulation: int, why: str) -> None:
        """Let fast workers make more steps."""
        self.is_chosen, self.by_speed, self.accumulation = True, True, accumulation
        if self._board.put(self._by_speed_record, str(accumulation).encode()):
            self._announce(
                f"by speed, {why}; a fast worker takes batches of slower ones, and schedulers follow the job"
            )
        self.follow_equal()

    def note_unequal_steps(self) -> None:
        """Record that the ranks no longer make the same number of steps."""
        if not self._has_unequal_steps:
            self._has_unequal_steps = True
            self._board.put(self._unequal_record)

    def meet_obstacle(self, obstacle: Obstacle) -> bool:
        """Choose equal steps, unless the user insists or the steps differ already. Return whether they are equal."""
        if self.is_equal:
            return True
        if self.asked == "by-speed" and not obstacle.is_certain:
            return False
        if self._board.has(self._unequal_record):
            return False
        self.is_chosen, self.by_speed = True, False
        if self._board.put(self._equal_record):
            insist = "" if obstacle.is_certain else ", or if this does no harm, use --steps by-speed"
            remedy = f"; for more steps on fast workers, {obstacle.remedy}{insist}"
            self._announce(f"equal, because {obstacle.fact}{remedy if obstacle.remedy else ''}")
        return True

    def _announce(self, mode: str) -> None:
        workers = self._ranks.workers
        if not self._is_announced or workers == 1:
            return
        _log.log(NOTE, "steps: %s", mode)
        _log.log(
            NOTE,
            "learning rate: each update uses the batch of one worker; begin with DDP's rate. With Adam and a low rate,"
            " as in fine-tuning, up to %.1f times that rate learns faster; near the highest stable rate it does harm",
            workers**0.5,
        )
