"""Limits the consecutive waits of a worker that leaves its job."""

from __future__ import annotations

import math
import time

from gosgd.gossip.communication.membership.member import StopReason

MIN_WAIT_S = 1.0
"""Enough for a responsive peer on the same host to take over a worker's weights."""


class ShutdownTimeout:
    """Gives each wait `timeout_s`. If the worker has withdrawn, the waits share it, because a kill may follow."""

    def __init__(self, timeout_s: float, stop_reason: int) -> None:
        self._timeout_s = timeout_s
        self._deadline = time.monotonic() + timeout_s if stop_reason == StopReason.WITHDRAWN else math.inf

    def next_wait_s(self) -> float:
        return min(self._timeout_s, max(MIN_WAIT_S, self._deadline - time.monotonic()))
