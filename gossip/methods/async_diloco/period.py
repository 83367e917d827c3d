"""Decides when each part of the weights is sent, and adapts the send interval and bit width to the bandwidth."""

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

INITIAL_PERIOD = 10
"""Local steps between outer updates with `period="auto"`, until the network bandwidth has been measured."""
MAX_TWO_BIT_PERIOD = 8
"""Use 2-bit updates only if they can be sent every this many steps. Otherwise, 1 bit twice as often trains better."""
_TARGET_UTILIZATION = 0.9
"""Target network utilization with `period="auto"`."""
_JOIN_UTILIZATION = 0.45
"""Target network utilization while a remote worker joins, which leaves bandwidth for sending it the global weights."""
_MAX_DELAY_FRACTION = 0.25
"""Limit on a message's transfer time, as a fraction of the sync period. Staler updates can make training oscillate."""
_STEP_HISTORY_SIZE = 15
_MAX_PAUSE_PERIODS = 2
"""Longest pause in sending to drain the messages queued at startup, in transfer times of a full-model update."""


def target_utilization(packet_bytes: Sequence[float]) -> float:
    """Return the fraction of the time for which an adapted period keeps the link busy."""
    return min(_TARGET_UTILIZATION, _MAX_DELAY_FRACTION * sum(packet_bytes) / max(packet_bytes))


class BlockSchedule:
    """Sends the blocks (slices) of the weights round-robin, spreading the traffic evenly over each sync period.

    Each rank starts at a different block, so that the workers do not all update the same weights at once.
    """

    def __init__(self, block_sizes: Sequence[int], rank: int, workers: int) -> None:
        total_size = sum(block_sizes)
        self._size_fractions = [size / total_size for size in block_sizes]
        starts = itertools.accumulate(self._size_fractions, initial=0.0)
        position = rank % workers / workers
        block, start = next((block, start) for block, start in enumerate(starts) if start > position)
        self._next_block = block % len(block_sizes)
        self._periods_until_next = start - position

    def after_step(self, period: float) -> list[int]:
        """Return the indices of the weight blocks to send at this step, so that each is sent every `period` steps."""
        self._periods_until_next -= 1 / period
        due_blocks = []
        while self._periods_until_next < 1e-9:  # tolerance for floating-point error in the countdown
            due_blocks.append(self._next_block)
            self._periods_until_next += self._size_fractions[self._next_block]
            self._next_block = (self._next_block + 1) % len(self._size_fractions)
        return due_blocks


class PeriodController:
    """Adapts one worker's communication period and bit width to the measured step time and bandwidth.

    Each worker shares how long its updates take to transfer, and all workers adapt to the slowest transfer.

    Args:
        wanted: the user's number of local steps between outer updates, or "auto".
        requested_bits: the user's number of quantization bits per parameter, or "auto".
        packet_bytes: the size of each weight block's update at one bit per parameter.
    """

    def __init__(
        self,
        wanted: int | Literal["auto"],
        requested_bits: int | Literal["auto"],
        delivery: Delivery,
        packet_bytes: Sequence[int],
    ) -> None:
        self._requested_period = wanted
        self._requested_bits = requested_bits
        self._delivery = delivery
        self._channels = delivery.channels
        self._bytes_per_period = sum(packet_bytes)
        self._target_utilization = target_utilization(packet_bytes)
        self._step_times_s: deque[float] = deque(maxlen=_STEP_HISTORY_SIZE)
        self._last_step_time: float | None = None
        self._link_overloaded = False
        self._unmeasured_steps = 0
        self._pause_steps = 0.0
        self.steps: float = INITIAL_PERIOD if wanted == "auto" else wanted  # local steps between outer updates
        self.bits = 1 if requested_bits == "auto" else requested_bits

    @property
    def is_sending_paused(self) -> bool:
        """Whether sending is paused to drain the updates that piled up before the bandwidth was measured.

        Regular updates use 90% of the bandwidth, so draining the queue without a pause would take ten times as long.
        """
        return self._pause_steps >= 1

    def share_transfer_time(self) -> None:
        """Tell the peers how long one update from each of them takes to arrive here."""
        peers = [peer for peer in self._channels.reachable() if not peer.status.finished]
        bytes_per_period = self._bytes_per_period + self._delivery.overhead_bytes()
        self._channels.status.set_link_interval_s(seconds_per_byte(peers) * bytes_per_period)

    def after_step(self, now: float, shortest_period: int) -> None:
        """Time a step, and retune the sync period and bit width. An automatic period is at least `shortest_period`."""
        previous_time, self._last_step_time = self._last_step_time, now
        if previous_time is None:
            return
        self._step_times_s.append(now - previous_time)
        step_s = max(statistics.median(self._step_times_s), 1e-9)  # the median ignores evaluations and checkpoints
        channels = self._channels
        channels.status.set_step_s(step_s)
        peers = [peer for peer in channels.reachable() if not peer.status.finished]
        self.share_transfer_time()
        transfer_s = max(status.link_interval_s for status in (channels.status, *(peer.status for peer in peers)))
        if not transfer_s and any(map(self._is_remote, peers)):
            self._unmeasured_steps += 1
            return  # the link has not been measured yet
        self._update_pause(self.bits * transfer_s / step_s)
        peer_is_joining = any(peer.state() == State.JOINING and self._is_remote(peer) for peer in peers)
        utilization = min(self._target_utilization, _JOIN_UTILIZATION) if peer_is_joining else self._target_utilization
        one_bit_period = transfer_s / utilization / step_s
        if self._requested_period == "auto":
            # The slowest worker reads messages only between its steps. Sending more often would overflow the buffers.
            slowest_step_s = max((peer.status.step_s for peer in peers), default=0.0)
            min_period = max(shortest_period, slowest_step_s / step_s)
            self._choose_bits(one_bit_period, max(min_period, MAX_TWO_BIT_PERIOD))
            self.steps = max(min_period, self.bits * one_bit_period)
            return
        self._choose_bits(one_bit_period, self._requested_period)
        sustainable_period = self.bits * one_bit_period
        if (
            not self._link_overloaded
            and sustainable_period * utilization > self._requested_period
            and any(peer.unsent for peer in peers)
        ):
            self._link_overloaded = True
            _log.warning(
                "worker %d: the network is too slow for period=%d, so the period now adapts to the bandwidth (about"
                " %.0f steps); set period=auto",
                channels.transport.me.rank,
                self._requested_period,
                sustainable_period,
            )
        self.steps = (
            max(self._requested_period, sustainable_period) if self._link_overloaded else self._requested_period
        )

    def _update_pause(self, transfer_steps: float) -> None:
        """Update how long to pause sending to drain the queue, if a full-model update takes `transfer_steps` steps."""
        backlog_steps = self._unmeasured_steps * (transfer_steps / self.steps - 1)
        self._pause_steps = max(self._pause_steps - 1, min(backlog_steps, _MAX_PAUSE_PERIODS * transfer_steps))
        self._unmeasured_steps = 0

    def _is_remote(self, peer: Channel) -> bool:
        transport = self._channels.transport
        crosses_simulated_link = transport.clock.crosses_link(transport.me.rank, peer.member.rank)
        return crosses_simulated_link or not transport.same_host(transport.me, peer.member)

    def _choose_bits(self, one_bit_period: float, max_period: float) -> None:
        if self._requested_bits == "auto":
            self.bits = 2 if 2 * one_bit_period <= max_period else 1
