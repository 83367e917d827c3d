"""The step at which all ranks let their trainer save after a stop signal, so that a resumed job loses no step."""

from __future__ import annotations

import math
import time

from gosgd.extras.run.ranks.ranks import Ranks

_LEAD = 2
"""How many steps ahead a rank proposes. It must not wait while others need it in a collective operation."""


class SaveAtStop:
    """Each rank proposes a step that lies ahead of it, and waits there for all proposals. The last one counts.

    Args:
        patience_s: after which this rank stops without the checkpoint, as when only its host has got the signal.
    """

    def __init__(self, ranks: Ranks, patience_s: float) -> None:
        self._ranks = ranks
        self._deadline = time.monotonic() + patience_s
        self._step = math.inf

    @property
    def is_over(self) -> bool:
        """Whether this rank stops now."""
        return time.monotonic() >= self._deadline

    def propose(self, shown: int) -> None:
        """Tell the others once which step this rank will not pass without them."""
        if self._step == math.inf:
            self._step = self._ranks.own.saves_from = shown + _LEAD
            self._ranks.announce()

    def next(self, after: int) -> float:
        """Return the step beyond which the trainer's counter must not jump, or infinity."""
        return self._step if self._step > after else math.inf

    def is_at(self, shown: int) -> bool:
        """Return whether all ranks save at a step."""
        ranks = self._ranks
        if shown == ranks.own.saves_from:
            ranks.wait(lambda: all(self._proposals()))  # after the deadline, a wait stops this rank
            self._step = max(self._proposals())
        return shown == self._step

    def _proposals(self) -> list[int]:
        return [status.saves_from if status else 0 for status in (self._ranks.own, *self._ranks.others().values())]

    def passed(self, shown: int) -> None:
        """Let this rank stop if the trainer has passed the agreed step, and so has saved."""
        if shown >= self._step:
            self._deadline = 0.0
