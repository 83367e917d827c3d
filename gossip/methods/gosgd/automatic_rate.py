"""`rho: auto`: tunes the push rate from the measured step time and message cost.

With rho messages per step, gossip needs about 1 + k / rho times as many steps as with full communication. Each step
takes T + rho c, where T is the local step time and c the message cost. The product is minimal at rho = sqrt(k T / c).

Between hosts, the rate is also limited to what keeps a typical worker's link busy; see link_pacer.py.

A worker that pushes less often than its peers accumulates push-sum weight, so all workers need the same rho. Each
worker publishes its measurements, and computes rho from all published values without blocking.
"""

import math
from collections import deque
from collections.abc import Sequence
from enum import Enum
from statistics import fmean, harmonic_mean, median_high
from typing import NamedTuple

from gosgd.gossip.communication.membership.status import WorkerStatus
from gosgd.gossip.communication.queue.device_timer import DeviceTimer
from gosgd.gossip.communication.queue.message import Peer
from gosgd.gossip.communication.transports.vector_layout import VectorSpec
from gosgd.gossip.methods.gosgd.cost_meter import WINDOW_STEPS, CostMeter
from gosgd.gossip.methods.gosgd.link_pacer import BUSY_FRACTION, LinkPacer
from gosgd.gossip.methods.gosgd.protocol import MessageQueue
from gosgd.utils.durations import format_duration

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
_PCIE_BYTES_PER_S, _BLOCK_OVERHEAD_S = 25e9, 2e-4
_GPU_MEMORY_BYTES_PER_S = 1.5e12  # an A100
_STEP_HISTORY_SIZE = 32
_COUNTED_STEPS = 50
"""The reported rates count the messages of this many steps."""
_RATE_TOLERANCE = 0.1
"""A counted rate has reached its target if they differ by at most this fraction."""


class RateBottleneck(Enum):
    """The reason why a worker does not send more messages per step, as worded in the log."""

    PEERS = "the number of peers"
    COST = "the cost of a message"
    DEVICE = "the delay of a message between GPUs"
    LINK = "the link between the hosts"
    BANDWIDTH = "max_bandwidth"
    BUFFERS = "the number of send buffers (slots)"
    UNREAD = "peers that have not read the previous message"


class Rate(NamedTuple):
    """The auto-tuned gossip message rate, and the timings from which it was computed."""

    rho: float  # messages per step
    inter_host_rho: float | None  # messages per step to other hosts; None in a single-host job
    limit: RateBottleneck
    step_s: float  # step time, as the harmonic mean over the workers; 0 until it is measured
    message_s: float  # mean time that a worker spends on a message
    transfer_s: float | None  # time for which a message occupies the link; None until it is measured
    is_cost_assumed: bool = False

    def describe(self) -> str:
        rate_text = f"{self.rho:.2g} messages per step"
        if self.inter_host_rho is not None:
            rate_text += f" ({self.inter_host_rho:.2g} to other hosts)"
        costs = "is assumed to cost" if self.is_cost_assumed else "costs"
        timing_text = (
            f"a step takes {format_duration(self.step_s)}, a message {costs} {format_duration(self.message_s)}"
        )
        if self.transfer_s is not None:
            timing_text += f" and travels for {format_duration(self.transfer_s)}"
        return f"rho auto: {rate_text}, limited by {self.limit.value}; {timing_text}"


class _PushCounts(NamedTuple):
    blocks: int
    remote_blocks: int
    skipped: dict[RateBottleneck, int]


def best_rho(step_times: Sequence[float], message_costs: Sequence[float]) -> float:
    """Return the messages per step that minimize the time to a given loss. Both arguments are seconds, per worker.

    All workers send the same number of messages per second regardless of their speed, so the relevant step time is
    the harmonic mean.
    """
    return math.sqrt(_STEP_OVERHEAD_COEFFICIENT * harmonic_mean(step_times) / fmean(message_costs))


def simulated_message_s(nbytes: float, blocks: int) -> float:
    """Return the message cost c in simulated time, where it cannot be measured: two copies over PCIe."""
    return 2 * nbytes / _PCIE_BYTES_PER_S + blocks * _BLOCK_OVERHEAD_S


def assumed_message_cost_s(spec: VectorSpec, model_bytes: float | None) -> float:
    """Return `simulated_message_s`, plus the compressor's work in GPU memory. `model_bytes` is the simulated size."""
    weight_bytes = spec.dimension * spec.dtype.itemsize
    nbytes = model_bytes or weight_bytes
    if spec.compression is None:
        return simulated_message_s(nbytes, spec.blocks)
    message_bytes = nbytes * spec.message_bytes(for_scaling=model_bytes is not None) / weight_bytes
    compression_s = spec.compression.sizer.memory_passes * nbytes / _GPU_MEMORY_BYTES_PER_S
    return simulated_message_s(message_bytes, spec.blocks) + compression_s


def split_rate(rho: float, link_rho: float, local_peers: int) -> tuple[float, float]:
    """Divide rho into the rates within and between hosts. The latter gets half, but no more than `link_rho`."""
    inter_host_rho = min(link_rho, max(rho / 2, rho - local_peers))
    return min(rho - inter_host_rho, local_peers), inter_host_rho


class AutomaticRate:
    """Periodically retunes rho, the number of gossip messages that a worker sends per step.

    Args:
        pacer: rate-limits this worker's messages to other hosts.
        highest: upper bound on rho.
        device: GPU timer, if the model is on a GPU.
        separates_hosts: whether messages within a host have a rate of their own.
        assumed_message_s: the message cost, if it cannot be measured.

    Attributes:
        meter: measures this worker's time per step and per message.
        rho: the target messages per step.
        intra_host_rho: the part of `rho` that stays on this host with `separates_hosts`, and otherwise 0.
    """

    def __init__(
        self,
        queue: MessageQueue,
        pacer: LinkPacer,
        highest: float,
        device: DeviceTimer | None = None,
        separates_hosts: bool = False,
        assumed_message_s: float = 0.0,
    ) -> None:
        self._queue = queue
        self.meter = CostMeter(device)
        self.pacer = pacer
        self._max_rate = highest
        self._on_device = device is not None
        self._separates_hosts = separates_hosts
        self._assumed_message_s = assumed_message_s
        self._counter_history = deque([self._read_counters()], maxlen=_COUNTED_STEPS + 1)
        self._step_ends: deque[float] = deque(maxlen=_STEP_HISTORY_SIZE + 1)
        self._step_count = 0
        self._window_count = 0
        self.rho = min(INITIAL_RHO, highest)
        self.intra_host_rho = self.rho if separates_hosts else 0.0
        self._target: Rate | None = None
        self._tuned_steps = 0

    @property
    def rate(self) -> Rate | None:
        """The messages per step that this worker has recently sent, and what limits them; None before a step."""
        target = self._target
        if target is None:
            return None
        oldest, newest = self._counter_history[0], self._counter_history[-1]
        steps, blocks = len(self._counter_history) - 1, self._queue.transport.blocks
        rate = target._replace(rho=(newest.blocks - oldest.blocks) / blocks / steps)
        if target.inter_host_rho is not None:
            rate = rate._replace(inter_host_rho=(newest.remote_blocks - oldest.remote_blocks) / blocks / steps)
        skip_rates = {reason: (count - oldest.skipped[reason]) / steps for reason, count in newest.skipped.items()}
        reason = max(skip_rates, key=skip_rates.__getitem__)
        is_held_back = min(target.rho - rate.rho, skip_rates[reason]) > _RATE_TOLERANCE * target.rho
        return rate._replace(limit=reason) if is_held_back else rate

    @property
    def has_settled(self) -> bool:
        """Whether `rate` can be logged: it has reached the tuned rate, or no longer counts the steps before tuning."""
        rate, target = self.rate, self._target
        if rate is None or target is None or not self._tuned_steps:
            return False
        is_on_target = all(
            math.isclose(counted or 0.0, planned or 0.0, rel_tol=_RATE_TOLERANCE)
            for counted, planned in ((rate.rho, target.rho), (rate.inter_host_rho, target.inter_host_rho))
        )
        return is_on_target or self._tuned_steps >= _COUNTED_STEPS

    @property
    def _is_tuned(self) -> bool:
        min_windows = _WINDOWS_TO_SETTLE_ON_DEVICE if self._on_device else _WINDOWS_TO_SETTLE
        if self._target is None or not self._target.rho or self._window_count < min_windows:
            return False
        link_unknown = self._target.inter_host_rho is not None and self._target.transfer_s is None
        return not link_unknown or self._window_count >= _MAX_LINK_WAIT_WINDOWS

    def end_step(self, now: float) -> bool:
        """Record the end time of a training step. Return whether the message rate was retuned."""
        counters = self._queue.counters
        self._step_ends.append(now)
        self.pacer.count_chance()
        self._step_count += 1
        self._tuned_steps = self._tuned_steps + 1 if self._is_tuned else 0
        self._counter_history.append(self._read_counters())
        has_new_costs = self.meter.end_step(now, counters.sent + counters.received)
        if has_new_costs:
            self._window_count += 1
            self._queue.status.set_timings(self.meter.step_s, self._assumed_message_s or self.meter.message_s)
        # A slow link yields new costs only rarely, so it is measured on a schedule of its own.
        is_link_due = self._step_count <= WINDOW_STEPS or self._step_count % WINDOW_STEPS == 0
        if not has_new_costs and not is_link_due:
            return False
        self._measure_link()
        self._update_rate()
        return True

    def _measure_link(self) -> None:
        if len(self._step_ends) < 2:
            return
        # The link also works during communication and unusually long steps, which the meter's step time leaves out.
        period_s = (self._step_ends[-1] - self._step_ends[0]) / (len(self._step_ends) - 1)
        self.pacer.update(period_s)
        push_s = self.pacer.push_s or 0.0
        if not self._separates_hosts:
            push_s *= self.pacer.remote_fraction
        self._queue.status.set_link_timings(period_s, push_s)

    def _link_rate_limit(self, statuses: list[WorkerStatus], remote_peers: list[Peer]) -> float:
        """Return the messages per step that a typical worker's link sustains."""
        if push_intervals := [seconds for status in statuses if (seconds := status.push_interval_s)]:
            period_s = harmonic_mean([seconds for status in statuses if (seconds := status.period_s)])
            return BUSY_FRACTION * period_s / median_high(push_intervals)
        if not self._separates_hosts:  # the topology may never use the link
            return math.inf
        # Probe an unknown link with one block at a time. A queue from the first steps would take long to drain.
        return 0.0 if any(peer.pending for peer in remote_peers) else 1 / self._queue.transport.blocks

    def _read_counters(self) -> _PushCounts:
        counters = self._queue.counters
        skipped = {
            RateBottleneck.BANDWIDTH: counters.skipped_bandwidth,
            RateBottleneck.BUFFERS: counters.skipped_no_slot,
            RateBottleneck.DEVICE if self._on_device else RateBottleneck.UNREAD: counters.skipped_unread,
        }
        return _PushCounts(self.pacer.blocks_sent, self.pacer.remote_blocks_sent, skipped)

    def _update_rate(self) -> None:
        peers = self._queue.reachable()
        statuses = [self._queue.status, *(peer.status for peer in peers if not peer.status.finished)]
        timed = [status for status in statuses if status.step_s > 0]
        step_times = [status.step_s for status in timed]
        message_costs = [status.message_s for status in timed]
        optimal_rho = best_rho(step_times, message_costs) if timed else INITIAL_RHO
        # Keep the rate above zero without peers, because a peer may join at any time.
        self.rho = min(optimal_rho, self._max_rate, max(1, len(peers)))
        bottleneck = RateBottleneck.COST if self.rho == optimal_rho else RateBottleneck.PEERS

        inter_host_rho = None
        remote_peers = [*filter(self.pacer.is_remote, peers)]
        if not remote_peers:
            self.intra_host_rho = self.rho if self._separates_hosts else 0.0
        else:
            link_rho = self._link_rate_limit(statuses, remote_peers)
            num_local = len(peers) - len(remote_peers) if self._separates_hosts else 0
            self.intra_host_rho, job_rho = split_rate(self.rho, link_rho, num_local)
            self.rho = self.intra_host_rho + job_rho
            inter_host_rho = job_rho if self._separates_hosts else job_rho * self.pacer.remote_fraction
            if job_rho == link_rho:
                bottleneck = RateBottleneck.LINK

        rho = min(self.rho, len(peers))
        timings = (harmonic_mean(step_times), fmean(message_costs)) if timed else (0.0, 0.0)
        self._target = Rate(rho, inter_host_rho, bottleneck, *timings, self.pacer.push_s, self._assumed_message_s > 0)
