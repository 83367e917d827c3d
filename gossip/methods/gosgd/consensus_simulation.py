"""Simulates how closely push-sum gossip keeps the workers' weights together, with fixed or adaptive peer selection."""

from collections.abc import Sequence
from dataclasses import replace
from operator import itemgetter
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gosgd.gossip.analysis.simulator import ActiveWorkers, ConsensusSimConfig, Simulation
from gosgd.gossip.communication.queue.mass import TOTAL_MASS, initial_masses
from gosgd.gossip.communication.transports.vector_layout import VectorSpec
from gosgd.gossip.communication_matrices import Merge
from gosgd.gossip.methods.gosgd.adaptive_peers import AdaptiveRule, PeerState
from gosgd.gossip.methods.gosgd.block_stream import BlockStream
from gosgd.gossip.methods.gosgd.peer_selection import Chooser, uniform
from gosgd.gossip.methods.gosgd.push_policy import max_pushes_per_step


class Message(NamedTuple):
    """A copy of a sender's weights that the receiver has not yet averaged into its model."""

    vector: NDArray[Any]
    shares: int  # push-sum weight, as a fixed-point integer
    sender: int


class PeerRanks(Sequence[int]):
    """Lazy sequence of all ranks in `range(workers)` except `without`."""

    def __init__(self, workers: int, without: int) -> None:
        self._workers, self._excluded_rank = workers, without

    def __len__(self) -> int:
        return self._workers - 1

    def __getitem__(self, index: Any) -> Any:
        selection = range(len(self))[index]
        return (
            [self[i] for i in selection]
            if isinstance(selection, range)
            else selection + (selection >= self._excluded_rank)
        )


class GossipSimulation(Simulation):
    """Simulates push-sum gossip between workers (thesis alg. 3 and 4).

    Args:
        rho: average number of messages per local step.
        choose: function that chooses the receiver.
        proportional: whether workers send at a rate proportional to their push-sum weight, instead of at random.

    Attributes:
        shares: push-sum weights as fixed-point integers, shape [independent runs, workers].
        inbox: unread messages, indexed by run and then by receiver, oldest first.
    """

    def __init__(
        self, rho: float, settings: ConsensusSimConfig, choose: Chooser = uniform, proportional: bool = False
    ) -> None:
        super().__init__([], settings)
        self._rho, self._choose_peer, self._max_pushes = (
            rho,
            choose,
            max_pushes_per_step(rho, choose, settings.workers - 1),
        )
        shape = settings.repeats, settings.workers
        self._push_counts = np.zeros(shape, np.int32)
        self._push_credit = self._generator.random(shape, np.float32) if proportional else None
        self._credited_steps = np.zeros(shape, np.int32)
        self._total_held_mass = np.full((settings.repeats, 1), float(TOTAL_MASS))
        self.shares = np.tile(np.array(initial_masses(settings.workers), np.int64), (settings.repeats, 1))
        self.inbox: list[dict[int, list[Message]]] = [{} for _ in range(settings.repeats)]

    @property
    def nbytes(self) -> int:
        return super().nbytes + self._push_counts.nbytes + self.shares.nbytes + self._credited_steps.nbytes

    def before_update(self, turn: ActiveWorkers) -> None:
        """Update how many messages each worker may send, then average received weights into the workers' models."""
        self._accrue_credit(turn.rows)
        for repeat, inbox in enumerate(self.inbox):
            for worker in turn.filter_active(repeat, inbox):
                for message in inbox.pop(worker):
                    self.merge(repeat, worker, message)

    def after_update(self, turn: ActiveWorkers) -> None:
        """Let the workers that just took a step send their weights to peers, at the configured rate."""
        if self._push_credit is None:
            for repeat, worker in turn.sample_workers(min(self._rho, 1.0)):
                self._push_to_peers(repeat, worker, int(self._rho + self._generator.random()) if self._rho > 1 else 1)
            return
        due_counts = np.minimum(self._push_credit[turn.rows].astype(int), self._max_pushes)
        self._push_credit[turn.rows] = np.minimum(self._push_credit[turn.rows] - due_counts, max(1.0, self._rho))
        for count in range(1, int(due_counts.max(initial=0)) + 1):
            for repeat, worker in turn.pairs(due_counts == count):
                self._push_to_peers(repeat, worker, count)

    def _accrue_credit(self, rows: Any) -> None:
        """Add to each worker's message allowance in proportion to its push-sum weight. Call before that changes."""
        if self._push_credit is not None:
            steps = self.events // self.settings.repeats + self.settings.workers  # include the step in progress
            mass_fractions = self.shares[rows] / np.broadcast_to(self._total_held_mass, self.shares.shape)[rows]
            self._push_credit[rows] += self._rho * (steps - self._credited_steps[rows]) * mass_fractions
            self._credited_steps[rows] = steps

    def _push_to_peers(self, repeat: int, worker: int, count: int) -> None:
        ranks: Sequence[int] = PeerRanks(self.settings.workers, worker)
        for mass_divisor in range(min(count, len(ranks)) + 1, 1, -1):
            peer = self._choose_peer(ranks, worker, int(self._push_counts[repeat, worker]), self.peers)
            self._push_counts[repeat, worker] += 1
            if peer is not None:
                self.push(repeat, worker, peer, mass_divisor)
            if mass_divisor > 2:
                ranks = [rank for rank in ranks if rank != peer]

    def effective_workers(self) -> float:
        """Return 1 / sum(w^2) of the normalized push-sum weights w, averaged over the simulation runs."""
        mass_fractions = self.shares / self.shares.sum(1, keepdims=True)
        return float((1.0 / (mass_fractions**2).sum(1)).mean())

    def push(self, repeat: int, sender: int, receiver: int, parts: int = 2) -> None:
        """Send a snapshot of the model with 1 / `parts` of the sender's push-sum weight."""
        sent_mass = int(self.shares[repeat, sender]) // parts
        if not sent_mass:
            return
        self.shares[repeat, sender] -= sent_mass
        self._total_held_mass[repeat] -= sent_mass
        self.sent += 1
        message = Message(self.weights[repeat, sender], sent_mass, sender)
        if self.settings.delivery == "queued":
            message = message._replace(vector=message.vector.copy())
            self.inbox[repeat].setdefault(receiver, []).append(message)
        else:
            self.merge(repeat, receiver, message)

    def merge(self, repeat: int, receiver: int, message: Message) -> None:
        self._accrue_credit((repeat, receiver))
        receiver_mass = int(self.shares[repeat, receiver])
        state = {"receiver": self.weights[repeat, receiver], "message": message.vector}
        Merge("receiver", "message", message.shares / (receiver_mass + message.shares)).apply(state)
        self.shares[repeat, receiver] = receiver_mass + message.shares
        self._total_held_mass[repeat] += message.shares


class StreamingGossipSimulation(Simulation):
    """Simulates gossip whose weights are streamed in blocks, each with masses and messages of its own."""

    def __init__(self, rho: float, settings: ConsensusSimConfig, choose: Chooser, blocks: int) -> None:
        super().__init__([], settings)
        self._rho = min(rho, settings.workers - 1)
        self._choose_peer = choose
        self._max_pushes = max_pushes_per_step(rho, choose, settings.workers - 1)
        self._streams = [[BlockStream(blocks) for _ in range(settings.workers)] for _ in range(settings.repeats)]
        self._blocks = [GossipSimulation(rho, replace(settings, dimension=1)) for _ in range(blocks)]
        spec = VectorSpec(settings.dimension, blocks=blocks)
        for index, block in enumerate(self._blocks):
            block.weights = self.weights[..., spec.part(index)]

    def before_update(self, turn: ActiveWorkers) -> None:
        for block in self._blocks:
            block.before_update(turn)

    def after_update(self, turn: ActiveWorkers) -> None:
        steps = self._step_counts.copy()
        steps[turn.rows] += 1
        mean_steps = float(steps.mean())
        for repeat, worker in turn.sample_workers(1.0):
            stream = self._streams[repeat][worker]
            stream.advance(mean_steps, 1.0, int(steps[repeat, worker]) - mean_steps, self._rho)
            ranks = PeerRanks(self.settings.workers, worker)
            for block in [*stream.due]:
                receivers = stream.receivers(block, self._choose_peer, ranks, worker, self._max_pushes, self.peers)
                for index, receiver in enumerate(receivers):
                    self._blocks[block].push(repeat, worker, receiver, len(receivers) + 1 - index)
                stream.mark_sent(block)
        self.sent = sum(block.sent for block in self._blocks) / len(self._blocks)

    def effective_workers(self) -> float:
        return sum(block.effective_workers() for block in self._blocks) / len(self._blocks)


class AdaptiveGossipSimulation(GossipSimulation):
    """Simulates gossip in which each message goes to the peer that benefits most. This costs O(workers) per step."""

    def __init__(self, rho: float, settings: ConsensusSimConfig) -> None:
        super().__init__(rho, settings)
        workers = range(settings.workers)
        self._adaptive_rules = [[AdaptiveRule(rho, self.peers) for _ in workers] for _ in range(settings.repeats)]

    def after_update(self, turn: ActiveWorkers) -> None:
        for repeat, worker in turn.sample_workers(1.0):
            if self._adaptive_rules[repeat][worker].step():
                self._push_to_best_peer(repeat, worker)

    def _push_to_best_peer(self, repeat: int, worker: int) -> None:
        rules, sender_rule = self._adaptive_rules[repeat], self._adaptive_rules[repeat][worker]
        mass_units = int(self.shares[repeat, worker]) // 2
        if not mass_units:
            return
        peers = [peer for peer in range(self.settings.workers) if peer != worker]
        states = [PeerState(int(self.shares[repeat, peer]), rules[peer].drift) for peer in peers]
        gains = zip(sender_rule.gains(mass_units, states), peers, strict=True)
        for gain, peer in sorted(gains, key=itemgetter(0), reverse=True):
            if not sender_rule.should_send(gain):
                return
            if peer not in self.inbox[repeat]:
                sender_rule.sent(gain)
                self.push(repeat, worker, peer)
                return

    def merge(self, repeat: int, receiver: int, message: Message) -> None:
        rules = self._adaptive_rules[repeat]
        weight = message.shares / (int(self.shares[repeat, receiver]) + message.shares)
        rules[receiver].merged(weight, rules[message.sender].drift)
        super().merge(repeat, receiver, message)
