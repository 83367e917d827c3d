"""The hang detection timeout and the intervals derived from it."""

import math
import os
from typing import NamedTuple

from gosgd.utils.errors import UserError

HANG_TIMEOUT_ENV = "GOSGD_HANG_S"  # hang detection timeout in seconds
OVERLOAD_ENV = "GOSGD_OVERLOAD"  # the CPU oversubscription factor by which workers scale their hang timeout
_DEFAULT_TIMEOUT_S = 15.0
_SAMPLE_INTERVAL_S = 0.5


class HangTimeouts(NamedTuple):
    """Hang detection timeouts. After `seconds` without a training step, each rank's current source line is printed."""

    seconds: float
    cpu_load_factor: float = 1.0  # CPU oversubscription factor, which lengthens the default timeouts

    @classmethod
    def from_environment(cls, cpu_load_factor: float | None = None) -> HangTimeouts:
        """Read the timeout from `GOSGD_HANG_S`, or use the default. Raise `UserError` for an invalid value."""
        cpu_load_factor = cpu_load_factor or float(os.environ.get(OVERLOAD_ENV, 1))
        timeout_text = os.environ.get(HANG_TIMEOUT_ENV) or str(_DEFAULT_TIMEOUT_S * cpu_load_factor)
        try:
            seconds = float(timeout_text)
        except ValueError:
            seconds = math.nan
        if not 1 <= seconds < math.inf:
            raise UserError(
                f"got {HANG_TIMEOUT_ENV}={timeout_text}, expected 1 or more seconds; unset it to use the default of"
                f" {_DEFAULT_TIMEOUT_S:.0f} s"
            )
        return cls(seconds, cpu_load_factor)

    @property
    def sample_interval_s(self) -> float:
        return min(self.seconds / 15, _SAMPLE_INTERVAL_S * self.cpu_load_factor)

    @property
    def stall_timeout_s(self) -> float:
        """How long a thread must stay on one source line to count as stalled."""
        return self.seconds * 2 / 3

    @property
    def deadlock_confirmation_s(self) -> float:
        """Seconds that an apparent deadlock must last to be reported. A wait on a failed rank may end by itself."""
        return 3.0
