"""The AD-PSGD rule, in which random pairs of workers average their weights."""

from __future__ import annotations

from torch import Tensor

from gosgd.gossip.rules.base import State
from gosgd.gossip.rules.peer_rule import PeerLink, PeerMessage, PeerRule


class AdPsgd(PeerRule):
    """AD-PSGD: worker i sends its weights s to a random neighbour j, which replies with its weights r.

        on the request:  x_j <- x_j + (s - r) / 2
        on the reply:    x_i <- x_i + (r - s) / 2

    The paper averages atomically. Here both workers keep training, and the opposite changes preserve their sum.

    Lian et al. 2018, Asynchronous decentralized parallel stochastic gradient descent.
    """

    def init(self, weights: Tensor) -> State:
        return {"partner": None, "sent": None}

    def after_step(self, weights: Tensor, state: State, link: PeerLink) -> Tensor:
        if state["partner"] is None and link.peers:
            partner = link.random.choice(link.peers)
            if link.send(partner, weights=weights, reply=False):
                state.update(partner=partner, sent=weights)
        return weights

    def on_message(self, weights: Tensor, message: PeerMessage, state: State, link: PeerLink) -> Tensor:
        if not message.reply:
            link.send(message.sender, weights=weights, reply=True)
            return weights.lerp_(message.weights, 0.5)
        if message.sender == state["partner"]:  # otherwise it was given up during a network partition
            weights.add_(message.weights.sub_(state["sent"]), alpha=0.5)
            state.update(partner=None, sent=None)
        return weights

    def on_disconnect(self, peer: int, state: State) -> None:
        if state["partner"] == peer:
            state.update(partner=None, sent=None)
