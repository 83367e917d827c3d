"""When a worker sends which block, and the period that a link allows."""

from __future__ import annotations

import logging
import math
import statistics
from collections import deque
from typing import Literal

from gosgd.gossip.queue.channels import Channels, seconds_per_byte

_log = logging.getLogger("gosgd")

SHORTEST_PERIOD = 10
"""Steps. A shorter period costs more and does not lower the loss."""
_LINK_LOAD = 0.75
"""With `auto`, the fraction of the time between two blocks that the transfer of one may take."""
_TIMED_STEPS = 15


def automatic_period(round_s: float, step_s: float) -> float:
    """Return the period in steps with which a packet has arrived before the next one leaves.

    Args:
        round_s: time that one packet of every block takes to the slowest receiver, while the link also carries the
            packets between all other workers. It is 0 on one host.
        step_s: duration of a local step.
    """
    return max(SHORTEST_PERIOD, round_s / _LINK_LOAD / step_s)


class BlockSchedule:
    """Lets the blocks take turns at even distances, so that each is due once in a period.

    Workers begin with different blocks. The packets for one block then arrive spread over the period.
    """

    def __init__(self, blocks: int, rank: int, workers: int) -> None:
        self._blocks = blocks
        self._position = rank % workers * blocks / workers

    def after_step(self, period: float) -> list[int]:
        """Return the blocks that are due after one more step. The period may change from step to step."""
        first = math.floor(self._position)
        self._position += self._blocks / period
        due = [block % self._blocks for block in range(first, math.floor(self._position))]
        self._position %= self._blocks
        return due


class Period:
    """Follows the duration of the steps and the link, and chooses the period of one worker.

    Each worker publishes how long its packets take to arrive, and all use the longest of these times.

    Args:
        wanted: the option `period`.
        round_bytes: size of one packet of every block.

    Attributes:
        steps: the period in effect.
    """

    def __init__(self, wanted: int | Literal["auto"], channels: Channels, round_bytes: int) -> None:
        self._wanted = wanted
        self._channels = channels
        self._round_bytes = round_bytes
        self._durations: deque[float] = deque(maxlen=_TIMED_STEPS)
        self._stepped_at: float | None = None
        self._overloaded = False
        self.steps: float = SHORTEST_PERIOD if wanted == "auto" else wanted

    def after_step(self, now: float) -> None:
        """Measure a step, and choose the period anew."""
        before, self._stepped_at = self._stepped_at, now
        if before is None:
            return
        self._durations.append(now - before)
        step_s = max(statistics.median(self._durations), 1e-9)  # the median ignores evaluations and checkpoints
        channels = self._channels
        channels.status.set_step_s(step_s)
        peers = [peer for peer in channels.reachable() if not peer.status.finished]
        channels.status.set_link_interval_s(seconds_per_byte(peers) * self._round_bytes)
        round_s = max(status.link_interval_s for status in (channels.status, *(peer.status for peer in peers)))
        if self._wanted == "auto":
            # A worker adds packets only between its steps, and others cannot keep many periods of them for it.
            slowest_s = max((peer.status.step_s for peer in peers), default=0.0)
            self.steps = max(automatic_period(round_s, step_s), slowest_s / step_s)
            return
        if not self._overloaded and round_s / step_s > self._wanted and any(peer.unsent for peer in peers):
            self._overloaded = True
            _log.warning(
                "worker %d: the link cannot carry period=%d, so the period follows the link from now on (about %.0f);"
                " set period=auto",
                channels.transport.me.rank,
                self._wanted,
                round_s / _LINK_LOAD / step_s,
            )
        self.steps = max(self._wanted, round_s / _LINK_LOAD / step_s) if self._overloaded else self._wanted
