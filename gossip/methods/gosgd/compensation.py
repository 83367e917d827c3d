"""Learning rate compensation, so that the consensus model learns as fast as with DDP regardless of message timing.

An update u on a worker with mass (push-sum weight) lambda moves the consensus model by lambda u, compared with u / M in
DDP. The two agree only if workers hold an equal share of the mass, on average, when they take a step. But in-flight
mass receives no updates, and mass that is forwarded quickly receives several per global step.

Each worker therefore publishes its *update weight*: lambda divided by the equal share. The mean of all workers' recent
update weights is the *progress* per step, which is 1 with DDP. The learning rate is divided by the progress. When
progress is low, messages also carry less mass, because a much higher learning rate would destabilize local steps.

The equal share is derived from the total mass of the training workers. Summing their current masses would be racy, so
each worker publishes a *claim*: its mass, plus the mass it has sent, minus the mass it has received. Messages leave
claims unchanged, and the claims sum to the held and in-flight mass if all workers agree on the set of training workers.
A checksum verifies that agreement.
"""

import time
import zlib
from dataclasses import dataclass

from gosgd.gossip.communication.membership.control_block import UINT64_MASK
from gosgd.gossip.communication.membership.member import State, WorkerId
from gosgd.gossip.communication.queue.message import Peer
from gosgd.gossip.methods.gosgd.protocol import MessageQueue

_WINDOW_STEPS = 4
"""Local steps between recomputations of the learning rate multiplier."""
_WINDOW_DECAY = 0.5
"""Decay of the running sums that estimate the effective learning rate, applied every `_WINDOW_STEPS` steps."""
_RELATIVE_LR_TOLERANCE = 0.02
"""The learning rate is not scaled while the effective learning rate is within this fraction of DDP's."""
_LR_FACTOR_RANGE = 0.5, 2.5
_LOW_RELATIVE_LR = 0.8
"""Below this fraction of DDP's effective learning rate, send less push-sum weight: in transit, it misses updates."""
_REMOTE_STATUS_TIMEOUT_S = 5.0
"""Grace period before a remote worker counts as stalled, because a busy link can delay its status updates."""


@dataclass(slots=True)
class _CounterSnapshot:
    """A worker's last observed training progress and when it last changed, for detecting stalled workers."""

    steps: int
    weight: float  # sum, over the worker's steps, of its push-sum weight relative to the mean
    changed_at_step: float
    changed_at: float


class Compensation:
    """Scales the learning rate so that the workers' mean model learns as fast as with DDP, despite message delays.

    Args:
        on: enables the scaling. If False, `lr_factor` and `mass_factor` stay 1.

    Attributes:
        lr_factor: learning rate multiplier for the next update.
        mass_factor: multiplier for the push-sum weight of the next message.
    """

    def __init__(self, queue: MessageQueue, on: bool) -> None:
        self._queue = queue
        self._enabled = on
        self.lr_factor = 1.0
        self.mass_factor = 1.0
        self._mean_mass: float | None = None
        self._local_update_weight = 0.0
        self._update_count = 0
        self._snapshots: dict[WorkerId, _CounterSnapshot] = {}
        self._training_workers: list[WorkerId] = []
        self._membership_crc = 0
        self._global_step = 0.0
        self._recent_steps = 0.0
        self._recent_update_weight = 0.0

    def count_update(self, mass: int) -> None:
        """Record the push-sum weight held during this optimizer step. Call this before messages change that weight."""
        if not self._enabled:
            return
        queue = self._queue
        if self._mean_mass:
            # No worker can hold more than (worker count x mean), but the mean may be stale just after a peer leaves.
            self._local_update_weight += min(mass / self._mean_mass, len(self._snapshots))
        else:  # the mean push-sum weight is unknown, as just after a worker failure, so assume an average share
            self._local_update_weight += 1.0
        queue.status.set_update_weight(self._local_update_weight)
        if self._update_count % _WINDOW_STEPS == 0:
            training_peers = self._read_updates()
            self._mean_mass = self._compute_mean_mass(mass, training_peers)
            self._choose_factors(self._recent_update_weight / self._recent_steps if self._recent_steps else 1.0)
        self._update_count += 1

    def _read_updates(self) -> list[Peer]:
        """Add all workers' new steps to the effective learning rate estimate. Return the peers still training."""
        queue = self._queue
        now = time.monotonic()
        active_state = int(State.ACTIVE)
        peers = [peer for peer in queue.reachable() if peer.status.state == active_state]
        statuses = {queue.transport.me: queue.status} | {peer.member: peer.status for peer in peers}
        self._recent_steps *= _WINDOW_DECAY
        self._recent_update_weight *= _WINDOW_DECAY
        snapshots = {}
        for worker_id, status in statuses.items():
            steps, weight = status.process_steps, status.update_weight
            snapshot = snapshots[worker_id] = self._snapshots.get(worker_id) or _CounterSnapshot(
                steps, weight, self._global_step, now
            )
            if steps != snapshot.steps or weight != snapshot.weight:
                snapshot.changed_at_step, snapshot.changed_at = self._global_step, now
                self._recent_steps += steps - snapshot.steps
                self._recent_update_weight += weight - snapshot.weight
                self._global_step += (steps - snapshot.steps) / len(statuses)
                snapshot.steps, snapshot.weight = steps, weight
        self._snapshots = snapshots
        return [peer for peer in peers if not self._is_stalled(peer, now)]

    def _is_stalled(self, peer: Peer, now: float) -> bool:
        """Return whether a peer has stopped taking steps, in which case its push-sum weight is not counted."""
        transport = self._queue.transport
        snapshot = self._snapshots[peer.member]
        if self._global_step - snapshot.changed_at_step <= self._queue.patience:
            return False
        return transport.same_host(transport.me, peer.member) or now - snapshot.changed_at > _REMOTE_STATUS_TIMEOUT_S

    def _compute_mean_mass(self, mass: int, peers: list[Peer]) -> float | None:
        """Return the total held and in-flight push-sum weight per worker, or None if peers disagree on who is alive."""
        queue = self._queue
        worker_ids = [queue.transport.me] + [peer.member for peer in peers]
        if worker_ids != self._training_workers:
            self._training_workers, self._membership_crc = worker_ids, zlib.crc32(repr(sorted(worker_ids)).encode())
        checksum = self._membership_crc
        local_claim = mass + sum([peer.net_sent for peer in peers])
        queue.status.set_mass_claim(local_claim, checksum)
        total_mass = local_claim
        for peer in peers:
            claim = peer.status.claim(checksum)
            if claim is None:
                return None
            total_mass += claim
        # The workers' 64-bit counters may wrap around, but their true sum fits in 64 bits, so masking recovers it.
        return (total_mass & UINT64_MASK) / len(worker_ids)

    def _choose_factors(self, relative_lr: float) -> None:
        min_factor, max_factor = _LR_FACTOR_RANGE
        relative_lr = max(relative_lr, 1 / max_factor)
        self.lr_factor = 1.0 if abs(relative_lr - 1) < _RELATIVE_LR_TOLERANCE else max(min_factor, 1 / relative_lr)
        self.mass_factor = min(1.0, relative_lr / _LOW_RELATIVE_LR) ** 3
