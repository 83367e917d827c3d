"""Simulations of GoSGD with mass and with adaptive peers."""

from __future__ import annotations

from collections.abc import Sequence
from operator import itemgetter
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gosgd.gossip.analysis.simulator import ConsensusSimConfig, Simulation, Turn
from gosgd.gossip.communication.queue.mass import TOTAL, merge_weight, share_out, split
from gosgd.gossip.communication_matrices import Merge
from gosgd.gossip.methods.gosgd.adaptive_peers import AdaptiveRule, PeerState
from gosgd.gossip.methods.gosgd.peer_selection import Chooser, uniform
from gosgd.gossip.methods.gosgd.push_policy import most_pushes


class Message(NamedTuple):
    """A message that is not merged yet."""

    vector: NDArray[Any]
    shares: int
    sender: int


class Others(Sequence[int]):
    """Workers 0 to M - 1 except one, without storing a list.

    Args:
        workers: M.
        without: the excluded worker.
    """

    def __init__(self, workers: int, without: int) -> None:
        self._workers, self._without = workers, without

    def __len__(self) -> int:
        return self._workers - 1

    def __getitem__(self, index: Any) -> Any:
        found = range(len(self))[index]
        return [self[place] for place in found] if isinstance(found, range) else found + (found >= self._without)


class GossipSimulation(Simulation):
    """Workers push a part of their mass with their weights and merge by the ratio of masses (thesis alg. 3 and 4).

    Args:
        rho: pushes per local step, on average.
        choose: function that chooses the receiver.
        proportional: whether workers push in proportion to their mass, as `ProportionalPushes`, instead of with
            probability rho.

    Attributes:
        shares: [R, M], integer shares of mass.
        inbox: messages that are not merged yet, by repeat and receiver, oldest first.
    """

    def __init__(
        self, rho: float, settings: ConsensusSimConfig, choose: Chooser = uniform, proportional: bool = False
    ) -> None:
        super().__init__([], settings)
        self._rho, self._choose, self._most = rho, choose, most_pushes(rho, choose, settings.workers - 1)
        every = settings.repeats, settings.workers
        self._pushes = np.zeros(every, np.int32)
        self._credit = self._generator.random(every, np.float32) if proportional else None
        self._counted = np.zeros(every, np.int32)
        self._held = np.full((settings.repeats, 1), float(TOTAL))
        self.shares = np.tile(np.array(share_out(settings.workers), np.int64), (settings.repeats, 1))
        self.inbox: list[dict[int, list[Message]]] = [{} for _ in range(settings.repeats)]

    @property
    def nbytes(self) -> int:
        return super().nbytes + self._pushes.nbytes + self.shares.nbytes + self._counted.nbytes

    def before_update(self, turn: Turn) -> None:
        """Earn pushes, and merge the received messages."""
        self._earn(turn.rows)
        for repeat, inbox in enumerate(self.inbox):
            for worker in turn.active_among(repeat, inbox):
                for message in inbox.pop(worker):
                    self.merge(repeat, worker, message)

    def after_update(self, turn: Turn) -> None:
        """Push from the workers whose turn it is."""
        if self._credit is None:
            for repeat, worker in turn.selected(min(self._rho, 1.0)):
                self._push_to_chosen(repeat, worker, int(self._rho + self._generator.random()) if self._rho > 1 else 1)
            return
        due = np.minimum(self._credit[turn.rows].astype(int), self._most)
        self._credit[turn.rows] = np.minimum(self._credit[turn.rows] - due, max(1.0, self._rho))
        for count in range(1, int(due.max(initial=0)) + 1):
            for repeat, worker in turn.pairs(due == count):
                self._push_to_chosen(repeat, worker, count)

    def _earn(self, rows: Any) -> None:
        """Credit workers for the steps since the last call; called before their mass changes."""
        if self._credit is not None:
            steps = self.events // self.settings.repeats + self.settings.workers  # the first step counts as a round
            masses = self.shares[rows] / np.broadcast_to(self._held, self.shares.shape)[rows]
            self._credit[rows] += self._rho * (steps - self._counted[rows]) * masses
            self._counted[rows] = steps

    def _push_to_chosen(self, repeat: int, worker: int, count: int) -> None:
        """Push to `count` other workers, as `RandomPushes`."""
        ranks: Sequence[int] = Others(self.settings.workers, worker)
        for parts in range(min(count, len(ranks)) + 1, 1, -1):
            peer = self._choose(ranks, worker, int(self._pushes[repeat, worker]), self.peers)
            self._pushes[repeat, worker] += 1
            if peer is not None:
                self.push(repeat, worker, peer, parts)
            if parts > 2:
                ranks = [rank for rank in ranks if rank != peer]

    def effective_workers(self) -> float:
        """1 / sum lambda_m^2 with the masses that the workers hold, mean over the repeats."""
        masses = self.shares / self.shares.sum(1, keepdims=True)
        return float((1.0 / (masses**2).sum(1)).mean())

    def push(self, repeat: int, sender: int, receiver: int, parts: int = 2) -> None:
        """Send a snapshot of the weights with one of `parts` equal parts of the mass."""
        kept, sent = split(int(self.shares[repeat, sender]), parts)
        if not sent:
            return
        self.shares[repeat, sender] = kept
        self._held[repeat] -= sent
        self.sent += 1
        message = Message(self.weights[repeat, sender], sent, sender)
        if self.settings.delivery == "queued":
            message = message._replace(vector=message.vector.copy())
            self.inbox[repeat].setdefault(receiver, []).append(message)
        else:
            self.merge(repeat, receiver, message)

    def merge(self, repeat: int, receiver: int, message: Message) -> None:
        """Merge a message and add its mass."""
        self._earn((repeat, receiver))
        held = int(self.shares[repeat, receiver])
        state = {"receiver": self.weights[repeat, receiver], "message": message.vector}
        Merge("receiver", "message", merge_weight(held, message.shares)).apply(state)
        self.shares[repeat, receiver] = held + message.shares
        self._held[repeat] += message.shares


class AdaptiveGossipSimulation(GossipSimulation):
    """Each worker chooses times and receivers of its messages by comparing all others, O(M) per step."""

    def __init__(self, rho: float, settings: ConsensusSimConfig) -> None:
        super().__init__(rho, settings)
        workers = range(settings.workers)
        self._schedules = [[AdaptiveRule(rho, self.peers) for _ in workers] for _ in range(settings.repeats)]

    def after_update(self, turn: Turn) -> None:
        """Push if a worker has budget for a message and a peer for which it is worthwhile."""
        for repeat, worker in turn.selected(1.0):
            if self._schedules[repeat][worker].step():
                self._push_to_best_peer(repeat, worker)

    def _push_to_best_peer(self, repeat: int, worker: int) -> None:
        schedules, own = self._schedules[repeat], self._schedules[repeat][worker]
        shares = split(int(self.shares[repeat, worker]))[1]
        if not shares:
            return
        others = [other for other in range(self.settings.workers) if other != worker]
        states = [PeerState(int(self.shares[repeat, other]), schedules[other].drift) for other in others]
        gains = zip(own.gains(shares, states), others, strict=True)
        for gain, other in sorted(gains, key=itemgetter(0), reverse=True):
            if not own.worth(gain):
                return
            if other not in self.inbox[repeat]:
                own.sent(gain)
                self.push(repeat, worker, other)
                return

    def merge(self, repeat: int, receiver: int, message: Message) -> None:
        """Merge a message and update the receiver's estimated deviation."""
        schedules = self._schedules[repeat]
        weight = merge_weight(int(self.shares[repeat, receiver]), message.shares)
        schedules[receiver].merged(weight, schedules[message.sender].drift)
        super().merge(repeat, receiver, message)
