"""Agrees on a step at which every rank's trainer saves during a graceful shutdown, so that no steps are lost."""

import math
import time

from gosgd.extras.run.ranks.ranks import Ranks

_STEPS_AHEAD = 2
"""A rank proposes a step this far ahead, so that it does not block while others wait for it in a collective."""


class SaveAtStop:
    """Each rank proposes a future step and waits there for all proposals. All ranks save at the largest one.

    Args:
        patience_s: time after which this rank shuts down without the trainer's checkpoint, for example because only its
            own host received the signal.
    """

    def __init__(self, ranks: Ranks, patience_s: float) -> None:
        self._ranks = ranks
        self._deadline = time.monotonic() + patience_s
        self._step = math.inf

    @property
    def is_over(self) -> bool:
        """Whether this rank should shut down now, because the trainer has saved or the deadline has passed."""
        return time.monotonic() >= self._deadline

    def propose(self, shown: int) -> None:
        """Publish the earliest step at which this rank can save. Only the first call has an effect."""
        if self._step == math.inf:
            self._step = self._ranks.own.saves_from = shown + _STEPS_AHEAD
            self._ranks.announce()

    def next(self, after: int) -> float:
        """Return the step at which to save, which the trainer's counter must not skip, or infinity if it is past."""
        return self._step if self._step > after else math.inf

    def is_at(self, shown: int) -> bool:
        """Return whether `shown` is the agreed step. At this rank's proposed step, first wait for all proposals."""
        ranks = self._ranks
        if shown == ranks.own.saves_from:
            ranks.wait(lambda: all(self._proposals()))  # past the deadline, `wait` shuts this rank down
            self._step = max(self._proposals())
        return shown == self._step

    def _proposals(self) -> list[int]:
        return [status.saves_from if status else 0 for status in (self._ranks.own, *self._ranks.others().values())]

    def passed(self, shown: int) -> None:
        """Allow the shutdown once the trainer has reached the agreed step, and has therefore saved."""
        if shown >= self._step:
            self._deadline = 0.0
