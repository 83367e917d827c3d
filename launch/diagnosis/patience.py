"""The hang detection timeout and the intervals derived from it."""

from __future__ import annotations

import math
import os
from typing import NamedTuple

from gosgd.utils.errors import UserError

HANG_TIMEOUT_ENV = "GOSGD_HANG_S"
"""Environment variable that sets the hang detection timeout in seconds."""
OVERLOAD_ENV = "GOSGD_OVERLOAD"
"""Environment variable through which the supervisor passes the CPU oversubscription factor to its workers."""
_DEFAULT_TIMEOUT_S = 15.0
_SAMPLE_INTERVAL_S = 0.5


class HangTimeouts(NamedTuple):
    """How long a job may go without a training step before the supervisor reports where its ranks are.

    Attributes:
        overload: CPU oversubscription factor that scales the defaults; see
            `gosgd.utils.usable_processors.oversubscription_factor`.
    """

    seconds: float
    overload: float = 1.0

    @classmethod
    def from_environment(cls, overload: float | None = None) -> HangTimeouts:
        """Read the timeout from `GOSGD_HANG_S`, or use the default. Raise `UserError` for an invalid value."""
        overload = overload or float(os.environ.get(OVERLOAD_ENV, 1))
        text = os.environ.get(HANG_TIMEOUT_ENV) or str(_DEFAULT_TIMEOUT_S * overload)
        try:
            seconds = float(text)
        except ValueError:
            seconds = math.nan
        if not 1 <= seconds < math.inf:
            raise UserError(
                f"got {HANG_TIMEOUT_ENV}={text}, expected 1 or more seconds; unset it to use the default of"
                f" {_DEFAULT_TIMEOUT_S:.0f} s"
            )
        return cls(seconds, overload)

    @property
    def period_s(self) -> float:
        """The interval between stack samples of a process."""
        return min(self.seconds / 15, _SAMPLE_INTERVAL_S * self.overload)

    @property
    def stall_s(self) -> float:
        """How long a thread must stay on one source line to count as stalled."""
        return self.seconds * 2 / 3

    @property
    def deadlock_confirmation_s(self) -> float:
        """How long a deadlock must persist to be confirmed. Some waits resolve themselves, as after a rank fails."""
        return 3.0
