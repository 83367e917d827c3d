"""Push policies: when a gossip worker sends its weights, and to which peer."""

import math
import random
from abc import ABC, abstractmethod
from collections.abc import Generator, Iterator
from dataclasses import dataclass
from operator import itemgetter

from gosgd.gossip.communication.clock import WALL_CLOCK, Clock
from gosgd.gossip.communication.membership.status import WorkerStatus, total_steps_and_mass
from gosgd.gossip.communication.queue.mass import TOTAL_MASS
from gosgd.gossip.communication.queue.message import Message, Peer
from gosgd.gossip.methods.gosgd.adaptive_peers import AdaptiveRule, PeerState
from gosgd.gossip.methods.gosgd.link_pacer import LinkPacer
from gosgd.gossip.methods.gosgd.peer_selection import Chooser, exponential
from gosgd.gossip.methods.gosgd.protocol import MessageQueue


@dataclass(slots=True)
class Push:
    """A policy's request to send a block with 1 / `parts` of its mass. The caller then sets `was_sent`."""

    peer: Peer
    block: int = 0
    parts: int = 2
    was_sent: bool = False


def max_pushes_per_step(rho: float, choose: Chooser, others: int) -> int:
    """Return how many peers a worker may send to per step. Usually one: in a ring, a second is not a neighbour."""
    return others if rho > 1 or choose is exponential else 1


class ByteBudget:
    """Token bucket that limits bandwidth.

    It saves up one second of traffic or one message, whichever is larger. A worker can only send between steps, so the
    bucket also holds the traffic of the latest step.

    Args:
        rate: bytes per second; None for no limit.
        message: message size in bytes.
    """

    def __init__(self, rate: float | None, message: int, clock: Clock = WALL_CLOCK) -> None:
        self._clock = clock
        self._bytes_per_s = rate
        self._message_sizes = [message]
        self._left = math.inf
        self._last_refill_time = self._step_ended_at = clock.now()
        self._step: int | None = None
        self._step_s = 0.0

    @property
    def _message_bytes(self) -> int:
        return self._clock.simulated_bytes(sum(self._message_sizes))

    def share_with(self, other: ByteBudget) -> None:
        """Divide the bandwidth between two vectors in proportion to their sizes, by charging each for both."""
        other._message_sizes += self._message_sizes
        self._message_sizes = other._message_sizes

    def messages(self, blocks: int = 1, step: int = 0) -> float:
        """Return the number of messages that may be sent after `step`, if each carries 1 / `blocks` of the weights."""
        if self._bytes_per_s is None:
            return math.inf
        now = self._clock.now()
        if step != self._step:
            if self._step is not None:
                self._step_s = (now - self._step_ended_at) / max(1, step - self._step)
            self._step, self._step_ended_at = step, now
        capacity = max(self._bytes_per_s, self._message_bytes) + self._step_s * self._bytes_per_s
        self._left = min(capacity, self._left + (now - self._last_refill_time) * self._bytes_per_s)
        self._last_refill_time = now
        return max(0.0, self._left) * blocks // self._message_bytes

    def spend(self, blocks: int = 1) -> None:
        self._left -= self._message_bytes / blocks

    def spend_bytes(self, nbytes: int) -> None:
        """Charge for a message that was larger than usual. Later messages wait until the debt is paid."""
        self._left -= self._clock.simulated_bytes(nbytes)


class PushPolicy(ABC):
    """Decides after each local step whether to push (send this worker's weights), and to which peer.

    Args:
        rho: average pushes per local step; may be changed at any time. Above 1, a step pushes to several peers.

    Attributes:
        separates_hosts: whether the policy can push within this host at a rate of its own, `intra_host_rho`.
        intra_host_rho: that rate, which is part of `rho`. Only `rho: auto` sets it.
    """

    separates_hosts = False
    intra_host_rho = 0.0
    _pacer: LinkPacer | None = None

    def __init__(self, queue: MessageQueue, rho: float, generator: random.Random, budget: ByteBudget) -> None:
        self.rho = rho
        self._queue = queue
        self._generator = generator
        self._byte_budget = budget
        self._unsent_blocks: list[Push] = []

    def count_step(self) -> None:  # noqa: B027 (most policies do not depend on it)
        """Hook called after a local step, before the peers can see its pushes."""

    @abstractmethod
    def due(self, step: int) -> Iterator[Push]:
        """Yield the pushes that follow a local step."""

    def due_within_step(self, step: int) -> Iterator[Push]:
        """Yield the pushes that leave between two micro-batches."""
        return iter(())

    def due_while_idle(self, step: int) -> Iterator[Push]:
        """Yield pushes that pass on the mass that arrives while this worker takes no steps."""
        queue = self._queue
        # Estimate the total push-sum weight, which is below `TOTAL_MASS` after failures. Add a third for in-flight
        # messages, which would otherwise lower the average and trigger needless pushes.
        held_masses = [queue.status.held_mass, *(peer.status.held_mass for peer in queue.reachable())]
        total_mass = min(TOTAL_MASS // queue.transport.blocks, 4 * sum(held_masses) // 3)
        mean_mass = total_mass // len(held_masses) + 1  # round up, so that an even split never counts as excess
        peers = [peer for peer in self.receivers(step) if not peer.status.finished]
        for peer in self._generator.sample(peers, len(peers)):
            if queue.status.held_mass > mean_mass:  # this is the first block's, since the rest are sent later
                yield from self._begin_push(peer, step)

    def set_pacer(self, pacer: LinkPacer | None) -> None:
        self._pacer = pacer
        self._queue.on_delivered = None if pacer is None else pacer.delivered
        self._queue.schedule = None if pacer is None else pacer.schedule

    def receivers(self, step: int) -> list[Peer]:
        """Return the peers that are responsive and not currently rate-limited."""
        peers = self._queue.available(step)
        return peers if self._pacer is None else self._pacer.allowed(peers)

    def before_early_merge(self) -> None:  # noqa: B027
        """Hook called before messages are merged in the middle of a step, before the optimizer's update."""

    def merged(self, message: Message, weight: float) -> None:  # noqa: B027
        """Hook called after a message was merged with the given interpolation weight."""

    def _begin_push(self, peer: Peer, step: int, parts: int = 2) -> Generator[Push, None, bool]:
        """Yield the first block if the bandwidth limit allows. Return whether it was sent, so that the rest follow."""
        if self._byte_budget.messages(step=step) < 1:
            self._queue.counters.skipped_bandwidth += 1
            return False
        push = Push(peer, 0, parts)
        yield push
        if push.was_sent:
            blocks = self._queue.transport.blocks
            self._byte_budget.spend()
            if self._pacer is not None:
                self._pacer.sent(peer, blocks)
            if blocks > 1:
                self._unsent_blocks.append(Push(peer, 1, parts))
        return push.was_sent

    def remaining_blocks(self, step: int) -> Iterator[Push]:
        """Yield the next block of every partly sent model. Without streaming, a model is sent one block per step."""
        if not self._unsent_blocks:
            return
        available_peers = self._queue.available(step)
        pushes, self._unsent_blocks = self._unsent_blocks, []
        for push in pushes:
            if push.peer in available_peers:
                yield push
                if push.was_sent and self._pacer is not None:
                    self._pacer.sent(push.peer, blocks=0)  # the first block has reserved the connection
                if push.block + 1 < self._queue.transport.blocks:
                    self._unsent_blocks.append(Push(push.peer, push.block + 1, push.parts))


class RandomPushes(PushPolicy):
    """Pushes with probability rho after each local step (thesis alg. 3); above 1, rho is the mean number of pushes."""

    def __init__(
        self, queue: MessageQueue, rho: float, generator: random.Random, budget: ByteBudget, choose: Chooser
    ) -> None:
        super().__init__(queue, rho, generator, budget)
        self._choose_peer = choose
        self._num_selections = 0

    def due(self, step: int) -> Iterator[Push]:
        count = int(self.rho)
        if self._generator.random() < self.rho % 1:
            count += 1
        if count:
            yield from self._push_to_peers(step, count)

    def _push_to_peers(self, step: int, count: int) -> Generator[Push, None, int]:
        """Push to `count` peers, sharing the push-sum weight evenly with them. Return the number of messages sent."""
        peers = {peer.member.rank: peer for peer in self.receivers(step)}
        if count > 1:  # count only sends that can succeed, because the push-sum weight is divided by that count
            counters = self._queue.counters
            num_requested = min(count, len(peers))
            peers = {rank: peer for rank, peer in peers.items() if self._queue.has_read(peer)}
            num_ready = min(num_requested, len(peers))
            count = int(min(num_ready, max(1, self._byte_budget.messages(step=step))))
            counters.skipped_unread += num_requested - num_ready
            counters.skipped_bandwidth += num_ready - count
        num_sent = 0
        for parts in range(min(count, len(peers)) + 1, 1, -1):
            rank = self._choose_peer(
                sorted(peers), self._queue.transport.me.rank, self._num_selections, self._generator
            )
            self._num_selections += 1  # even if the push is skipped, so that a busy peer is not chosen forever
            if rank is not None:
                num_sent += yield from self._begin_push(peers.pop(rank), step, parts)
        return num_sent


class ProportionalPushes(RandomPushes):
    """Pushes at a rate proportional to the worker's mass (push-sum weight), so that stragglers do not hoard it.

    This is a token bucket: each step of any worker adds rho tokens, which are divided among the workers by mass, and
    each message costs one token. Skipped messages are retried. Weights in several blocks use streaming.py instead.
    """

    def __init__(
        self, queue: MessageQueue, rho: float, generator: random.Random, budget: ByteBudget, choose: Chooser
    ) -> None:
        super().__init__(queue, rho, generator, budget, choose)
        self._push_credit = generator.random()
        self._credited_steps = 0

    def before_early_merge(self) -> None:
        self._accrue_credit(pending_steps=1)

    def due(self, step: int) -> Iterator[Push]:
        self._accrue_credit()
        if self._push_credit >= 1:
            max_count = max_pushes_per_step(self.rho, self._choose_peer, len(self._queue.peers))
            num_sent = yield from self._push_to_peers(step, min(int(self._push_credit), max_count))
            # Cap the unused message allowance, so that skipped sends do not cause a burst later.
            self._push_credit = min(self._push_credit - num_sent, max(1.0, self.rho))

    def _accrue_credit(self, pending_steps: int = 0) -> None:
        """Earn the right to send messages, in proportion to push-sum weight and all workers' steps since the last call.

        `pending_steps` adds local steps that are still in progress. Call this before merging messages, or both sender
        and receiver would be credited for the same push-sum weight, exceeding the target rate.
        """
        queue = self._queue
        peers = queue.reachable_statuses()
        total_steps, total_mass = total_steps_and_mass(peers)
        local_mass = queue.status.held_mass
        total_steps += queue.status.process_steps + pending_steps
        total_mass += local_mass
        # Clamp at 0, since the total drops when a peer leaves. On the first call, count only one step per worker.
        new_steps = max(0, total_steps - self._credited_steps) if self._credited_steps else len(peers) + 1
        self._push_credit += self.rho * new_steps * local_mass / max(1, total_mass)
        self._credited_steps = total_steps


class AdaptivePushes(PushPolicy):
    """Chooses the send times and receivers that bring the workers' weights closest together; see adaptive_peers.py."""

    def __init__(self, queue: MessageQueue, rho: float, generator: random.Random, budget: ByteBudget) -> None:
        super().__init__(queue, rho, generator, budget)
        self._rule = AdaptiveRule(rho, generator)

    def due(self, step: int) -> Iterator[Push]:
        queue, rule = self._queue, self._rule
        rule.rho = self.rho
        has_credit = rule.step()
        mass_units = queue.status.held_mass // 2
        self._publish_drift()
        if not has_credit or not mass_units:
            return
        peers = self.receivers(step)
        error_reductions = rule.gains(mass_units, [_read_peer_state(peer.status) for peer in peers])
        for reduction, peer in sorted(zip(error_reductions, peers, strict=True), key=itemgetter(0), reverse=True):
            if not rule.should_send(reduction):
                return
            if not queue.has_unread(peer):  # a peer with an unread message would benefit little from another
                if (yield from self._begin_push(peer, step)):
                    rule.sent(reduction)
                return

    def merged(self, message: Message, weight: float) -> None:
        """Update this worker's estimated squared distance from the mean weights, and share it with the peers."""
        if message.id.block == 0 and message.slot is not None:
            self._rule.merged(weight, self._queue.transport.status_of(message.id.sender).drift)
            self._publish_drift()

    def _publish_drift(self) -> None:
        self._queue.status.set_drift(self._rule.drift)


def _read_peer_state(status: WorkerStatus) -> PeerState:
    return PeerState(status.held_mass, status.drift)
