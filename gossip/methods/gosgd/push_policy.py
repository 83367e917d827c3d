"""Push policies: when a gossip worker sends its weights, and to which peer."""

from __future__ import annotations

import math
import random
import time
from abc import ABC, abstractmethod
from operator import itemgetter

from gosgd.gossip.communication.clock import WALL_CLOCK, Clock
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.communication.membership.status import WorkerStatus, total_steps_and_mass
from gosgd.gossip.communication.queue.mass import split
from gosgd.gossip.communication.queue.message import Copies, Peer
from gosgd.gossip.methods.gosgd.adaptive_peers import AdaptiveRule, PeerState
from gosgd.gossip.methods.gosgd.link_pacer import LinkPacer
from gosgd.gossip.methods.gosgd.peer_selection import Chooser, exponential
from gosgd.gossip.methods.gosgd.protocol import MessageQueue


def most_pushes(rho: float, choose: Chooser, others: int) -> int:
    """Return the most pushes after one step. With a second push, `ring` and own choosers would leave their graph."""
    return others if rho > 1 or choose is exponential else 1


class ByteBudget:
    """Limits the bytes sent per second. It saves up at most one second's bytes, or one message.

    Args:
        rate: bytes per second; None for no limit.
        message: bytes of a message.
    """

    def __init__(self, rate: float | None, message: int, clock: Clock = WALL_CLOCK) -> None:
        self._clock = clock
        self._rate = rate
        self._nbytes = message
        self._left = math.inf
        self._at = clock.now()

    @property
    def _message(self) -> int:
        return self._clock.simulated_bytes(self._nbytes)

    def messages(self) -> float:
        """Return the number of messages that may be sent now."""
        if self._rate is None:
            return math.inf
        now = self._clock.now()
        self._left = min(max(self._rate, self._message), self._left + (now - self._at) * self._rate)
        self._at = now
        return self._left // self._message

    def spend(self) -> None:
        """Count a message that was sent."""
        self._left -= self._message


class PushPolicy(ABC):
    """Decides after each local step whether to push, and to which peer.

    Args:
        rho: pushes per local step, on average; may be changed at any time. Above 1, several peers get one after a step.
        generator: source of randomness.
        budget: limit for the bytes sent.

    Attributes:
        mass_factor: factor on the mass of every message, at most 1.
    """

    mass_factor = 1.0
    _pacer: LinkPacer | None = None

    def __init__(self, queue: MessageQueue, rho: float, generator: random.Random, budget: ByteBudget) -> None:
        self.rho = rho
        self._queue = queue
        self._generator = generator
        self._budget = budget
        self._unsent: list[tuple[Peer, int, int]] = []

    @abstractmethod
    def after_step(self, step: int) -> None:
        """Decide whether to push after this step, and push."""

    def pace_with(self, pacer: LinkPacer | None) -> None:
        """Send to other hosts only when `pacer` allows it. With None they are treated like peers on this host."""
        self._pacer = pacer

    def receivers(self, step: int) -> list[Peer]:
        """Return the peers that a new push may go to."""
        peers = self._queue.available(step)
        return peers if self._pacer is None else self._pacer.allowed(peers, time.monotonic())

    def merge_before_update(self) -> None:
        """Merge the messages that have arrived since the last step."""
        self._queue.poll()

    def merged(self, weight: float, sender: WorkerId) -> None:  # noqa: B027 (most policies do not depend on it)
        """Take note that a message was merged with `weight`."""

    def push(self, peer: Peer, step: int, parts: int = 2, copies: Copies | None = None) -> bool:
        """Send a copy of the weights with one of `parts` equal parts of the mass, unless the budget is used up.

        The first block is sent now, the others by `push_next`. For `copies` see `MessageQueue.push`.

        Returns:
            False if the first block was skipped; then the others are, too.
        """
        queue = self._queue
        if self._budget.messages() < 1:
            queue.counters.skipped_bandwidth += 1
            return False
        sent = queue.push(peer, self._shares(0, parts), step, copies=copies)
        if sent:
            self._budget.spend()
            if self._pacer is not None:
                self._pacer.sent(peer, time.monotonic())
            self._send_later(peer, 1, parts)
        return sent

    def _shares(self, block: int, parts: int) -> int:
        _, shares = split(self._queue.masses[block], parts)
        return shares if self.mass_factor == 1.0 else int(shares * self.mass_factor)

    def _send_later(self, peer: Peer, block: int, parts: int) -> None:
        if block < self._queue.transport.blocks:
            self._unsent.append((peer, block, parts))

    def push_next(self, step: int) -> None:
        """Send the next block to every peer that lacks a part of a push; called after each step."""
        if not self._unsent:
            return
        queue = self._queue
        available = queue.available(step)
        unsent, self._unsent = self._unsent, []
        copies: Copies = {}
        for peer, block, parts in unsent:
            if peer in available:
                queue.push(peer, self._shares(block, parts), step, block, copies)
                self._send_later(peer, block + 1, parts)


class RandomPushes(PushPolicy):
    """Pushes with probability rho after each local step (thesis alg. 3); above 1, rho is the mean number of pushes.

    Args:
        choose: function that chooses the receiver.
    """

    def __init__(
        self, queue: MessageQueue, rho: float, generator: random.Random, budget: ByteBudget, choose: Chooser
    ) -> None:
        super().__init__(queue, rho, generator, budget)
        self._choose = choose
        self._choices = 0

    def after_step(self, step: int) -> None:
        """Decide whether to push after this step, and push."""
        count = int(self.rho)
        if self._generator.random() < self.rho % 1:
            count += 1
        if count:
            self._push_to_chosen(step, count)

    def _push_to_chosen(self, step: int, count: int) -> int:
        """Push to `count` peers, each with a part of the mass equal to what is kept; returns the number of messages."""
        peers = {peer.member.rank: peer for peer in self.receivers(step)}
        if count > 1:  # all parts are sent: with a skipped one the sender would keep more than the others get
            counters = self._queue.counters
            wanted = min(count, len(peers))
            peers = {rank: peer for rank, peer in peers.items() if self._queue.has_read(peer)}
            possible = min(wanted, len(peers))
            count = int(min(possible, max(1, self._budget.messages())))
            counters.skipped_unread += wanted - possible
            counters.skipped_bandwidth += possible - count
        copies: Copies = {}
        sent = 0
        for parts in range(min(count, len(peers)) + 1, 1, -1):
            rank = self._choose(sorted(peers), self._queue.transport.me.rank, self._choices, self._generator)
            self._choices += 1  # also if the push is skipped: the next one must not wait for the same peer
            if rank is not None:
                sent += self.push(peers.pop(rank), step, parts, copies)
        return sent


class ProportionalPushes(RandomPushes):
    """Pushes in proportion to mass, so that no worker keeps more mass than others, whatever its speed.

    Each local step in the job earns rho pushes, which the workers share by their mass. With equally fast workers this
    is q <- q + rho M lambda after each local step, and a push at q >= 1. Skipped pushes are tried again.
    Only the mass of the first block counts: the others follow a push by some steps, and would delay the next one.
    """

    def __init__(
        self, queue: MessageQueue, rho: float, generator: random.Random, budget: ByteBudget, choose: Chooser
    ) -> None:
        super().__init__(queue, rho, generator, budget, choose)
        self._credit = generator.random()
        self._counted = 0

    def merge_before_update(self) -> None:
        """Merge the messages that have arrived since the last step."""
        self._earn(coming=1)
        super().merge_before_update()

    def after_step(self, step: int) -> None:
        """Decide whether to push after this step, and push."""
        self._earn()
        if self._credit >= 1:
            most = most_pushes(self.rho, self._choose, len(self._queue.peers))
            sent = self._push_to_chosen(step, min(int(self._credit), most))
            # Skipped pushes are not made up for in a burst.
            self._credit = min(self._credit - sent, max(1.0, self.rho))

    def _earn(self, coming: int = 0) -> None:
        """Credit this worker for the steps since the last call, and for `coming` own ones; called before merges.

        Merged mass counts for later steps only, because its sender was credited for the earlier ones. Otherwise the
        workers would send more than rho messages per step.
        """
        queue = self._queue
        peers = queue.reachable_statuses()
        steps, mass = total_steps_and_mass(peers)
        own = queue.masses[0]
        steps += queue.status.process_steps + coming
        mass += own
        # The sum of steps falls when a peer is removed or out of reach, and jumps when one with steps is added.
        made = max(0, steps - self._counted) if self._counted else len(peers) + 1
        self._credit += self.rho * made * own / max(1, mass)
        self._counted = steps


class AdaptivePushes(PushPolicy):
    """Pushes when and where a message lowers the consensus error most (see adaptive_peers.py)."""

    def __init__(self, queue: MessageQueue, rho: float, generator: random.Random, budget: ByteBudget) -> None:
        super().__init__(queue, rho, generator, budget)
        self._rule = AdaptiveRule(rho, generator)

    def after_step(self, step: int) -> None:
        """Decide whether to push after this step, and push."""
        queue, rule = self._queue, self._rule
        rule.rho = self.rho
        affordable = rule.step()
        _, shares = split(queue.masses[0])
        self._publish()
        if not affordable or not shares:
            return
        peers = self.receivers(step)
        gains = rule.gains(shares, [_state_of(peer.status) for peer in peers])
        for gain, peer in sorted(zip(gains, peers, strict=True), key=itemgetter(0), reverse=True):
            if not rule.worth(gain):
                return
            if not queue.has_unread(peer):  # a second message at the same time would gain little
                if self.push(peer, step):
                    rule.sent(gain)
                return

    def merged(self, weight: float, sender: WorkerId) -> None:
        """Update this worker's distance from the mean."""
        self._rule.merged(weight, self._queue.transport.status_of(sender).drift)
        self._publish()

    def _publish(self) -> None:
        self._queue.status.set_drift(self._rule.drift)


def _state_of(status: WorkerStatus) -> PeerState:
    return PeerState(status.held_mass, status.drift)
