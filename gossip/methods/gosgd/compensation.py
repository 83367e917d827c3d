"""Compensation for the mass that misses updates, so that the consensus learns as fast with any timing.

An update u of a worker with the mass lambda moves the consensus by lambda u. With DDP it moves the model by u / M. The
two agree only if a worker holds an equal share of the mass, on average, when it makes an update. But mass in a message
gets no update, and mass that workers pass on quickly gets several in one step of the job.

So each worker publishes the *weight* of its updates, lambda divided by the equal share. The mean weight of the recent
updates of all workers is the *progress* per step, which is 1 with DDP. The learning rate is divided by it. If it is
low, messages also carry less mass, because a much higher learning rate would make local steps unstable.

The equal share follows from the mass that circulates among the workers that train. Workers cannot add up what they
hold, because they read each other's words at different times. Each publishes its *claim* instead: what it holds, plus
what it has sent to the others, minus what it has received from them. A message changes no claim, and the claims add up
to the mass that is held or in flight, provided that all workers count the same others. A checksum shows that they do.
"""

from __future__ import annotations

import time
import zlib
from dataclasses import dataclass

from gosgd.gossip.communication.membership.control_block import MASK
from gosgd.gossip.communication.membership.member import State, WorkerId
from gosgd.gossip.communication.queue.message import Peer
from gosgd.gossip.methods.gosgd.protocol import MessageQueue

_WINDOW_STEPS = 4
"""Local steps between two estimates of the progress."""
_MEMORY = 0.5
"""Factor by which the earlier updates count less after each window."""
_TOLERANCE = 0.02
"""A progress that differs less from 1 is not compensated."""
_FACTORS = 0.5, 2.5
"""Range of the factor on the learning rate."""
_LOW_PROGRESS = 0.8
"""Below this progress, messages carry less mass."""
_NEWS_FROM_HOSTS_S = 5.0
"""Time for which the steps of another host may remain unknown, because its link is busy."""


@dataclass(slots=True)
class _Reading:
    """The counters of a worker at the last look, and the step of the job and the time at which they last changed."""

    steps: int
    weight: float
    changed_at_step: float
    changed_at: float


class Compensation:
    """Estimates the progress of the job on one worker. It never waits for another one.

    Args:
        on: whether the factors follow the estimate. Otherwise they stay 1.

    Attributes:
        lr_factor: factor on the learning rate of the next update.
        mass_factor: factor on the mass of the next push.
    """

    def __init__(self, queue: MessageQueue, on: bool) -> None:
        self._queue = queue
        self._on = on
        self.lr_factor = 1.0
        self.mass_factor = 1.0
        self._equal_share: float | None = None
        self._own_weight = 0.0
        self._updates = 0
        self._readings: dict[WorkerId, _Reading] = {}
        self._counted: list[WorkerId] = []
        self._checksum = 0  # of `_counted`
        self._job_step = 0.0
        self._recent_steps = 0.0
        self._recent_weight = 0.0

    def count_update(self) -> None:
        """Count a local update. Call it before the mass changes."""
        if not self._on:
            return
        queue = self._queue
        if self._equal_share:
            # The mass of a worker that leaves may arrive before the equal share includes it.
            self._own_weight += min(queue.mass / self._equal_share, len(self._readings))
        else:  # the workers disagree on who trains, as for a moment after a death
            self._own_weight += 1.0
        queue.status.set_update_weight(self._own_weight)
        if self._updates % _WINDOW_STEPS == 0:
            training = self._read_updates()
            self._equal_share = self._agree_on_share(training)
            self._choose_factors(self._recent_weight / self._recent_steps if self._recent_steps else 1.0)
        self._updates += 1

    def _read_updates(self) -> list[Peer]:
        """Add the updates that all workers have made since the last call, and return the peers that train."""
        queue = self._queue
        now = time.monotonic()
        active = int(State.ACTIVE)
        peers = [peer for peer in queue.reachable() if peer.status.state == active]
        statuses = {queue.transport.me: queue.status} | {peer.member: peer.status for peer in peers}
        self._recent_steps *= _MEMORY
        self._recent_weight *= _MEMORY
        readings = {}
        for member, status in statuses.items():
            steps, weight = status.process_steps, status.update_weight
            last = readings[member] = self._readings.get(member) or _Reading(steps, weight, self._job_step, now)
            if steps != last.steps or weight != last.weight:
                last.changed_at_step, last.changed_at = self._job_step, now
                self._recent_steps += steps - last.steps
                self._recent_weight += weight - last.weight
                self._job_step += (steps - last.steps) / len(statuses)
                last.steps, last.weight = steps, weight
        self._readings = readings
        return [peer for peer in peers if not self._has_stopped(peer, now)]

    def _has_stopped(self, peer: Peer, now: float) -> bool:
        """Return whether a peer makes no steps. The others then train without the mass that it and its lanes hold."""
        transport = self._queue.transport
        reading = self._readings[peer.member]
        if self._job_step - reading.changed_at_step <= self._queue.patience:
            return False
        return transport.same_host(transport.me, peer.member) or now - reading.changed_at > _NEWS_FROM_HOSTS_S

    def _agree_on_share(self, peers: list[Peer]) -> float | None:
        """Publish this worker's claim. Return the equal share, or None if a peer counts other workers than these."""
        queue = self._queue
        members = [queue.transport.me] + [peer.member for peer in peers]
        if members != self._counted:
            self._counted, self._checksum = members, zlib.crc32(repr(sorted(members)).encode())
        checksum = self._checksum
        own = queue.mass + sum([peer.net_sent for peer in peers])
        queue.status.set_claim(own, checksum)
        total = own
        for peer in peers:
            claim = peer.status.claim(checksum)
            if claim is None:
                return None
            total += claim
        # Mass may flow in a circle, so a single claim has no bounds. Their sum has, and is exact modulo 2^64.
        return (total & MASK) / len(members)

    def _choose_factors(self, progress: float) -> None:
        lowest, highest = _FACTORS
        progress = max(progress, 1 / highest)
        self.lr_factor = 1.0 if abs(progress - 1) < _TOLERANCE else max(lowest, 1 / progress)
        self.mass_factor = min(1.0, progress / _LOW_PROGRESS) ** 3
