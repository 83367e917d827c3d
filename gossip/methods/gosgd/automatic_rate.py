"""`rho: auto`: tunes the push rate from the measured step time and message cost.

With rho messages per step, gossip needs about 1 + k / rho times as many steps as with full communication. Each step
takes T + rho c, where T is the local step time and c the message cost. The product is minimal at rho = sqrt(k T / c).

A worker that pushes less often than its peers accumulates push-sum weight, so all workers need the same rho. Each
worker publishes its T and c, and computes rho from all published values without blocking.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from enum import Enum
from statistics import fmean, harmonic_mean
from typing import NamedTuple

from gosgd.gossip.communication.queue.device_timer import DeviceTimer
from gosgd.gossip.methods.gosgd.cost_meter import CostMeter
from gosgd.gossip.methods.gosgd.link_pacer import LinkPacer
from gosgd.gossip.methods.gosgd.protocol import MessageQueue

AUTO = "auto"
INITIAL_RHO = 1.0
"""Gossip messages per training step with `rho="auto"`, until the first steps have been timed."""
_STEP_OVERHEAD_COEFFICIENT = 0.1
"""Gossip at rho messages per step needs 1 + k / rho times as many steps as DDP; this is k. Small language models gave
0.04 with four workers and 0.14 with eight. An error of 4x in either direction slows a job by only a few percent."""
_WINDOW_HISTORY_SIZE = 5
_WINDOWS_TO_SETTLE = 2
_WINDOWS_TO_SETTLE_ON_DEVICE = 2 + _WINDOW_HISTORY_SIZE
"""Timing windows before the rate is logged on a GPU, where the first steps are synchronized and hide copy latency."""
_MAX_LINK_WAIT_WINDOWS = 25
"""Log the tuned rate after this many timing windows, even if the bandwidth between hosts is still unmeasured."""


class RateBottleneck(Enum):
    """The reason why a worker does not send more messages per step, as worded in the log."""

    PEERS = "the number of peers"
    COST = "the cost of a message"
    DEVICE = "the delay of a message between GPUs"
    LINK = "the link between the hosts"


class Rate(NamedTuple):
    """The auto-tuned gossip message rate, and the timings from which it was computed."""

    rho: float  # messages per step
    inter_host_rho: float | None  # messages per step to other hosts; None in a single-host job
    limit: RateBottleneck
    step_s: float  # step time, as the harmonic mean over the workers
    message_s: float  # mean time that a worker spends on a message
    transfer_s: float | None  # network transfer time of a message; None until one has arrived from another host

    def describe(self) -> str:
        rate_text = f"{self.rho:.2g} messages per step"
        if self.inter_host_rho is not None:
            rate_text += f" ({self.inter_host_rho:.2g} to other hosts)"
        timing_text = (
            f"a step takes {_format_duration(self.step_s)}, a message costs {_format_duration(self.message_s)}"
        )
        if self.transfer_s is not None:
            timing_text += f" and travels for {_format_duration(self.transfer_s)}"
        return f"rho auto: {rate_text}, limited by {self.limit.value}; {timing_text}"


class _PushCounts(NamedTuple):
    steps: int
    sent: int
    skipped: int


def _format_duration(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds >= 1 else f"{1e3 * seconds:.3g} ms"


def best_rho(step_times: Sequence[float], message_costs: Sequence[float]) -> float:
    """Return the messages per step that minimize the time to a given loss. Both arguments are seconds, per worker.

    All workers send the same number of messages per second regardless of their speed, so the relevant step time is
    the harmonic mean.
    """
    return math.sqrt(_STEP_OVERHEAD_COEFFICIENT * harmonic_mean(step_times) / fmean(message_costs))


class AutomaticRate:
    """Periodically retunes rho, the number of gossip messages that a worker sends per step.

    Args:
        pacer: rate-limits this worker's messages to other hosts.
        highest: upper bound on rho.
        device: GPU timer, if the model is on a GPU.

    Attributes:
        meter: measures this worker's time per step and per message.
        rho: the target messages per step, before any rate limiting by `pacer`.
        rate: the rate expected after all limits, and its bottleneck; None before the first measurement.
    """

    def __init__(
        self, queue: MessageQueue, pacer: LinkPacer, highest: float, device: DeviceTimer | None = None
    ) -> None:
        self._queue = queue
        self.meter = CostMeter(device)
        self.pacer = pacer
        self._max_rate = highest
        self._on_device = device is not None
        self._counter_history = deque([self._read_counters()], maxlen=_WINDOW_HISTORY_SIZE + 1)
        self._window_count = 0
        self.rho = min(INITIAL_RHO, highest)
        self.rate: Rate | None = None

    @property
    def has_settled(self) -> bool:
        """Whether the rate is based on enough measurements to be logged."""
        min_windows = _WINDOWS_TO_SETTLE_ON_DEVICE if self._on_device else _WINDOWS_TO_SETTLE
        if self.rate is None or self._window_count < min_windows:
            return False
        link_unknown = self.rate.inter_host_rho is not None and self.rate.transfer_s is None
        return not link_unknown or self._window_count >= _MAX_LINK_WAIT_WINDOWS

    def end_step(self, now: float) -> bool:
        """Record the end time of a training step. Return whether the message rate was retuned."""
        counters = self._queue.counters
        if not self.meter.end_step(now, counters.sent + counters.received):
            return False
        self._window_count += 1
        self._counter_history.append(self._read_counters())
        self._queue.status.set_timings(self.meter.step_s, self.meter.message_s)
        self.pacer.update()
        self._update_rate()
        return True

    def _read_counters(self) -> _PushCounts:
        counters = self._queue.counters
        return _PushCounts(self._queue.status.process_steps, counters.sent, counters.skipped)

    def _device_rate_limit(self) -> float:
        """Return the achieved messages per step if pending GPU copies made many sends be skipped, or else infinity."""
        oldest, newest = self._counter_history[0], self._counter_history[-1]
        num_sent = newest.sent - oldest.sent
        num_skipped = newest.skipped - oldest.skipped
        if self._on_device and num_sent > 0 and num_skipped > num_sent / 2:
            return num_sent / (newest.steps - oldest.steps)
        return math.inf

    def _update_rate(self) -> None:
        peers = self._queue.reachable()
        peer_statuses = [peer.status for peer in peers if peer.status.step_s > 0 and not peer.status.finished]
        statuses = [self._queue.status, *peer_statuses]
        step_times = [status.step_s for status in statuses]
        message_costs = [status.message_s for status in statuses]
        optimal_rho = best_rho(step_times, message_costs)
        # Keep the rate above zero without peers, because a peer may join at any time.
        self.rho = min(optimal_rho, self._max_rate, max(1, len(peers)))
        bottleneck = RateBottleneck.COST if self.rho == optimal_rho else RateBottleneck.PEERS

        step_s = harmonic_mean(step_times)
        rho = min(self.rho, len(peers))
        device_limit = self._device_rate_limit()
        if device_limit < rho:
            rho = device_limit
            bottleneck = RateBottleneck.DEVICE
        inter_host_rho = None
        remote_peers = [peer for peer in peers if self.pacer.is_remote(peer)]
        if remote_peers:
            remote_demand = rho * len(remote_peers) / len(peers)
            # Messages per step that the network allows: one per `interval_s` to each remote peer, at most one per step.
            link_capacity = sum(step_s / max(step_s, self.pacer.interval_s(peer)) for peer in remote_peers)
            inter_host_rho = min(remote_demand, link_capacity)
            if link_capacity < remote_demand:
                bottleneck = RateBottleneck.LINK
                rho = min(rho, link_capacity + len(peers) - len(remote_peers))
        self.rate = Rate(rho, inter_host_rho, bottleneck, step_s, fmean(message_costs), self.pacer.transfer_s())
