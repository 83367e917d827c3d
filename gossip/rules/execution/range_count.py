"""Counts the groups that `modulo` could not decode in a synchronous method, and warns if they persist.

No worker falls behind here, so it suffices that a receiver widens its own range, which its peers then follow.
"""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor

from gosgd.gossip.communication.queue.completion_queue import CompletionQueue
from gosgd.gossip.weights.divergence import event_recorder

_WARNING_FRACTION, _WINDOW_ROUNDS = 0.1, 32


class RangeCount:
    """`show` prints the warning. On a GPU, each count is read once it is ready."""

    def __init__(self, blocks: int, show: Callable[[str], None]) -> None:
        self._window = blocks * _WINDOW_ROUNDS
        self._show = show
        self._reads = CompletionQueue()
        self._exchanges = self._groups = self._failed = 0
        self._window_start = 0, 0
        self._has_warned = False

    def add(self, out_of_range: Tensor) -> None:
        """Count the flags of all groups in the messages of one block's exchange."""
        groups, failed = len(out_of_range), out_of_range.count_nonzero().to("cpu", non_blocking=True)
        record = event_recorder(out_of_range)
        self._reads.add(None if record is None else record(), lambda: self._count(groups, int(failed)))
        self._reads.run_completed()

    def _count(self, groups: int, failed: int) -> None:
        self._exchanges += 1
        self._groups += groups
        self._failed += failed
        if self._exchanges % self._window:
            return
        (groups_before, failed_before), self._window_start = self._window_start, (self._groups, self._failed)
        fraction = (self._failed - failed_before) / (self._groups - groups_before)
        if fraction > _WARNING_FRACTION and not self._has_warned:
            self._has_warned = True
            self._show(
                f"warning: {fraction:.0%} of the weights in the last {_WINDOW_ROUNDS} exchanges were out of range for"
                " modulo and were not averaged, expected a few percent at most; use more bits, as in compress: {name:"
                " modulo, bits: 4}, or int8"
            )

    def stats(self) -> dict[str, float | None]:
        self._reads.finish()
        return (
            {"out_of_range": self._failed / self._groups, "out_of_range_groups": self._failed} if self._groups else {}
        )
