"""Checks whether `exchange.timeout_s` is long enough for the transfers of a synchronous job."""

import math

from gosgd.gossip.methods.balanced_sync.exchange import BalancedSyncConfig
from gosgd.gossip.methods.method_config import MethodConfig
from gosgd.gossip.runtime.job import COLLECTIVE_TIMEOUT_S

MAX_TIMEOUT_S = 10**6
"""The largest value that `timeout_s` accepts."""
_SAFETY_FACTOR = 1.5
"""A real link is slower than its nominal bandwidth, and the timeout includes the wait for other workers."""


def timeout_of(options: MethodConfig) -> float:
    if isinstance(options, BalancedSyncConfig):
        return options.timeout_s
    timeout = options.collective_timeout()
    return COLLECTIVE_TIMEOUT_S if timeout is None else timeout.total_seconds()


def advised_timeout(options: MethodConfig, transfer_s: float) -> int | None:
    """Return a timeout for a transfer of this duration, or None if the present one suffices."""
    if _SAFETY_FACTOR * transfer_s <= timeout_of(options):
        return None
    return 100 * math.ceil(2 * transfer_s / 100)
