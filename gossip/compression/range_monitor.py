"""Counts the groups of values that a compressor with a range could not decode, and warns if they persist."""

from collections import deque
from collections.abc import Callable

_WARNING_FRACTION, _WINDOW_EXCHANGES = 0.1, 16
"""Warn if more than this fraction is out of range in two consecutive windows of this many exchanges per block."""


class RangeMonitor:
    """Observes all `blocks` of one worker, and calls `warn` at most once."""

    def __init__(self, blocks: int, warn: Callable[[str], None]) -> None:
        self._window = blocks * _WINDOW_EXCHANGES
        self._warn = warn
        self._exchanges = self._groups = self._failed = 0
        self._window_start = 0, 0
        self._fractions = deque([0.0, 0.0], maxlen=2)
        self._has_warned = False

    def count(self, groups: int, failed: int) -> None:
        """Add the groups that were received in one exchange of a block."""
        self._exchanges += 1
        self._groups += groups
        self._failed += failed
        if self._exchanges % self._window:
            return
        groups_before, failed_before = self._window_start
        self._window_start = self._groups, self._failed
        self._fractions.append((self._failed - failed_before) / (self._groups - groups_before))
        if min(self._fractions) > _WARNING_FRACTION and not self._has_warned:
            self._has_warned = True
            self._warn(
                f"{sum(self._fractions) / 2:.0%} of the weights in the last {2 * _WINDOW_EXCHANGES} exchanges were out"
                " of range for modulo and were not averaged, expected a few percent at most; use more bits, as in"
                " compress: {name: modulo, bits: 4}, or int8"
            )

    def stats(self) -> dict[str, float | None]:
        fraction = self._failed / self._groups if self._groups else None
        return {"out_of_range": fraction, "out_of_range_groups": self._failed}
