"""When a worker sends which block, and the period and the bits that a link allows."""

from __future__ import annotations

import itertools
import logging
import statistics
from collections import deque
from collections.abc import Sequence
from typing import Literal

from gosgd.gossip.communication.membership.member import State
from gosgd.gossip.communication.queue.channels import Channel, seconds_per_byte
from gosgd.gossip.methods.async_diloco.delivery import Delivery

_log = logging.getLogger("gosgd")

FIRST_PERIOD = 10
"""Steps. With `auto`, this period and one bit are in effect until the link has been measured."""
_LONGEST_WITH_TWO_BITS = 8
"""Steps. Above this period, one bit at half the period gives the lower loss."""
_LINK_LOAD = 0.9
"""With `auto`, the fraction of the time between two blocks that the transfer of one may take."""
_LOAD_DURING_JOIN = 0.45
"""The same while a worker of another host waits for the base, which needs the rest of the link."""
_LONGEST_DELAY = 0.25
"""The fraction of a period that the transfer of a block may take. With a longer delay the base can swing."""
_TIMED_STEPS = 15
_LONGEST_PAUSE = 2
"""Periods for which a worker makes no packets at most, while the link carries its first ones."""


class BlockSchedule:
    """Lets the blocks take turns, so that each is due once in a period, and the link has time for it before the next.

    Workers begin with different blocks. The packets for one block then arrive spread over the period.

    Args:
        sizes: of the blocks.
    """

    def __init__(self, sizes: Sequence[int], rank: int, workers: int) -> None:
        total = sum(sizes)
        self._shares = [size / total for size in sizes]
        starts = itertools.accumulate(self._shares, initial=0.0)
        position = rank % workers / workers
        block, start = next((block, start) for block, start in enumerate(starts) if start > position)
        self._next = block % len(sizes)
        self._periods_left = start - position

    def after_step(self, period: float) -> list[int]:
        """Return the blocks that are due after one more step. The period may change from step to step."""
        self._periods_left -= 1 / period
        due = []
        while self._periods_left < 1e-9:  # rounding must not delay a block by a step
            due.append(self._next)
            self._periods_left += self._shares[self._next]
            self._next = (self._next + 1) % len(self._shares)
        return due


class Period:
    """Follows the duration of the steps and the link, and chooses the period and the bits of one worker.

    Each worker publishes how long its packets take to arrive, and all use the longest of these times.

    Args:
        wanted, wanted_bits: the options `period` and `bits`.
        packet_bytes: of each block, with one bit.

    Attributes:
        steps, bits: in effect.
    """

    def __init__(
        self,
        wanted: int | Literal["auto"],
        wanted_bits: int | Literal["auto"],
        delivery: Delivery,
        packet_bytes: Sequence[int],
    ) -> None:
        self._wanted = wanted
        self._wanted_bits = wanted_bits
        self._delivery = delivery
        self._channels = delivery.channels
        self._round_bytes = sum(packet_bytes)
        self._load = min(_LINK_LOAD, _LONGEST_DELAY * sum(packet_bytes) / max(packet_bytes))
        self._durations: deque[float] = deque(maxlen=_TIMED_STEPS)
        self._stepped_at: float | None = None
        self._overloaded = False
        self._unmeasured_steps = 0
        self._pause_steps = 0.0
        self.steps: float = FIRST_PERIOD if wanted == "auto" else wanted
        self.bits = 1 if wanted_bits == "auto" else wanted_bits

    @property
    def pauses(self) -> bool:
        """Whether the link still carries the packets that were made before its speed was known.

        Later packets must not queue behind them: the spare tenth of the link would need ten times as long to catch up.
        """
        return self._pause_steps >= 1

    def after_step(self, now: float, shortest: int) -> None:
        """Measure a step, and choose anew. `shortest` is the period below which more packets gain nothing."""
        before, self._stepped_at = self._stepped_at, now
        if before is None:
            return
        self._durations.append(now - before)
        step_s = max(statistics.median(self._durations), 1e-9)  # the median ignores evaluations and checkpoints
        channels = self._channels
        channels.status.set_step_s(step_s)
        peers = [peer for peer in channels.reachable() if not peer.status.finished]
        round_bytes = self._round_bytes + self._delivery.overhead_bytes()
        channels.status.set_link_interval_s(seconds_per_byte(peers) * round_bytes)
        round_s = max(status.link_interval_s for status in (channels.status, *(peer.status for peer in peers)))
        if not round_s and any(map(self._is_remote, peers)):
            self._unmeasured_steps += 1
            return  # the link has not been measured yet
        self._follow_pause(self.bits * round_s / step_s)
        joins = any(peer.state() == State.JOINING and self._is_remote(peer) for peer in peers)
        load = min(self._load, _LOAD_DURING_JOIN) if joins else self._load
        steps_per_bit = round_s / load / step_s
        if self._wanted == "auto":
            # A worker adds packets only between its steps, and others cannot keep many periods of them for it.
            slowest_s = max((peer.status.step_s for peer in peers), default=0.0)
            least = max(shortest, slowest_s / step_s)
            self._choose_bits(steps_per_bit, max(least, _LONGEST_WITH_TWO_BITS))
            self.steps = max(least, self.bits * steps_per_bit)
            return
        self._choose_bits(steps_per_bit, self._wanted)
        carried = self.bits * steps_per_bit
        if not self._overloaded and carried * load > self._wanted and any(peer.unsent for peer in peers):
            self._overloaded = True
            _log.warning(
                "worker %d: the network is too slow for period=%d, so the period now adapts to the bandwidth (about"
                " %.0f steps); set period=auto",
                channels.transport.me.rank,
                self._wanted,
                carried,
            )
        self.steps = max(self._wanted, carried) if self._overloaded else self._wanted

    def _follow_pause(self, transfer_steps: float) -> None:
        """Begin or shorten the pause. The link needs `transfer_steps` for the packets of a period."""
        backlog = self._unmeasured_steps * (transfer_steps / self.steps - 1)
        self._pause_steps = max(self._pause_steps - 1, min(backlog, _LONGEST_PAUSE * transfer_steps))
        self._unmeasured_steps = 0

    def _is_remote(self, peer: Channel) -> bool:
        transport = self._channels.transport
        return not transport.same_host(transport.me, peer.member)

    def _choose_bits(self, steps_per_bit: float, longest: float) -> None:
        if self._wanted_bits == "auto":
            self.bits = 2 if 2 * steps_per_bit <= longest else 1
