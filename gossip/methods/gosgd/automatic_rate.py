"""`rho: auto`: the rate of messages that follows from their measured cost.

With rho messages per step, gossip needs about 1 + k / rho times the steps that it needs with all messages, and each
step takes T + rho c, where T is the duration of a local step and c the cost of a message. The product of the two is
smallest at rho = sqrt(k T / c).

Mass collects at a worker that pushes less often than the others, so all workers need the same rho. Each publishes its T
and c, and each computes rho from the values of all. No worker waits for this.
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
FIRST_RHO = 1.0
"""The rate until the first steps have been measured."""
_EXTRA_STEPS = 0.1
"""k. Small language models give 0.04 with four workers and 0.14 with eight. The minimum is flat: with a k that is four
times too large or too small, a job takes a few percent longer."""
_REMEMBERED_WINDOWS = 5
_WINDOWS_TO_SETTLE = 2
_WINDOWS_TO_SETTLE_ON_DEVICE = 2 + _REMEMBERED_WINDOWS
"""In its first steps the host waits for its GPU to time the messages, so that they are not delayed as usual."""
_WINDOWS_FOR_THE_LINK = 25
"""Windows after which the rate counts as settled although no message has arrived from the other hosts."""


class Limit(Enum):
    """What keeps the rate from being higher."""

    PEERS = "the number of peers"
    COST = "the cost of a message"
    DEVICE = "the delay of a message between GPUs"
    LINK = "the link between the hosts"


class Rate(NamedTuple):
    """The rate that a worker has chosen, with its reasons.

    Attributes:
        rho: messages per step.
        between_hosts: the part of `rho` that goes to other hosts, or None in a job on one host.
        limit: what keeps `rho` from being higher.
        step_s: duration of a step, as the harmonic mean over the workers.
        message_s: time that a worker spends on a message, as the mean over the workers.
        transfer_s: time that a message from another host takes, if one has arrived.
    """

    rho: float
    between_hosts: float | None
    limit: Limit
    step_s: float
    message_s: float
    transfer_s: float | None

    def describe(self) -> str:
        """Return one line for the user."""
        rate = f"{self.rho:.2g} messages per step"
        if self.between_hosts is not None:
            rate += f" ({self.between_hosts:.2g} to other hosts)"
        times = f"a step takes {_duration(self.step_s)}, a message costs {_duration(self.message_s)}"
        if self.transfer_s is not None:
            times += f" and travels for {_duration(self.transfer_s)}"
        return f"rho auto: {rate}, limited by {self.limit.value}; {times}"


class _Counts(NamedTuple):
    steps: int
    sent: int
    skipped: int


def _duration(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds >= 1 else f"{1e3 * seconds:.3g} ms"


def best_rho(step_times: Sequence[float], message_costs: Sequence[float]) -> float:
    """Return the rate at which workers with these times, in seconds, reach a given loss soonest.

    All workers send equally many messages per second, however fast they are. So what counts is the mean number of
    steps per second, whose inverse is the harmonic mean of the step times.
    """
    return math.sqrt(_EXTRA_STEPS * harmonic_mean(step_times) / fmean(message_costs))


class AutomaticRate:
    """Chooses rho for one worker, again and again during the training.

    Args:
        pacer: spaces this worker's messages to other hosts.
        highest: the highest rate that the choice of peers allows.
        device: the times of the worker's GPU, if it has one.

    Attributes:
        meter: measures this worker's steps and messages.
        rho: the rate at which the worker tries to send. The pacer may hold back messages to other hosts.
        rate: what the worker expects to send in effect, and why. It is None before the first measurement.
    """

    def __init__(
        self, queue: MessageQueue, pacer: LinkPacer, highest: float, device: DeviceTimer | None = None
    ) -> None:
        self._queue = queue
        self.meter = CostMeter(device)
        self.pacer = pacer
        self._highest = highest
        self._on_device = device is not None
        self._counts = deque([self._count()], maxlen=_REMEMBERED_WINDOWS + 1)
        self._windows = 0
        self.rho = min(FIRST_RHO, highest)
        self.rate: Rate | None = None

    @property
    def settled(self) -> bool:
        """Whether the rate rests on enough measurements to be shown to the user."""
        needed = _WINDOWS_TO_SETTLE_ON_DEVICE if self._on_device else _WINDOWS_TO_SETTLE
        if self.rate is None or self._windows < needed:
            return False
        link_unknown = self.rate.between_hosts is not None and self.rate.transfer_s is None
        return not link_unknown or self._windows >= _WINDOWS_FOR_THE_LINK

    def end_step(self, now: float) -> bool:
        """Count a step, after its exchange. Return whether the rate has been chosen anew."""
        counters = self._queue.counters
        if not self.meter.end_step(now, counters.sent + counters.received):
            return False
        self._windows += 1
        self._counts.append(self._count())
        self._queue.status.set_costs(self.meter.step_s, self.meter.message_s)
        self.pacer.update()
        self._choose()
        return True

    def _count(self) -> _Counts:
        counters = self._queue.counters
        return _Counts(self._queue.status.process_steps, counters.sent, counters.skipped)

    def _possible_on_device(self) -> float:
        """Return the recent rate if a GPU has skipped many pushes because earlier ones were still on their way."""
        first, last = self._counts[0], self._counts[-1]
        sent = last.sent - first.sent
        skipped = last.skipped - first.skipped
        if self._on_device and sent > 0 and skipped > sent / 2:
            return sent / (last.steps - first.steps)
        return math.inf

    def _choose(self) -> None:
        peers = self._queue.reachable()
        training = [peer.status for peer in peers if peer.status.step_s > 0 and not peer.status.finished]
        statuses = [self._queue.status, *training]
        step_times = [status.step_s for status in statuses]
        message_costs = [status.message_s for status in statuses]
        worthwhile = best_rho(step_times, message_costs)
        # A worker without peers keeps a rate, because one may join at any time.
        self.rho = min(worthwhile, self._highest, max(1, len(peers)))
        limit = Limit.COST if self.rho == worthwhile else Limit.PEERS

        step_s = harmonic_mean(step_times)
        rho = min(self.rho, len(peers))
        possible = self._possible_on_device()
        if possible < rho:
            rho = possible
            limit = Limit.DEVICE
        between_hosts = None
        remote = [peer for peer in peers if self.pacer.is_remote(peer)]
        if remote:
            wanted = rho * len(remote) / len(peers)
            # A pair exchanges at most one message per step.
            carried = sum(step_s / max(step_s, self.pacer.interval_s(peer)) for peer in remote)
            between_hosts = min(wanted, carried)
            if carried < wanted:
                limit = Limit.LINK
                rho = min(rho, carried + len(peers) - len(remote))
        self.rate = Rate(rho, between_hosts, limit, step_s, fmean(message_costs), self.pacer.transfer_s())
