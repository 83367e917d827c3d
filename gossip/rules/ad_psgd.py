"""The AD-PSGD rule, in which random pairs of workers average their weights."""

from torch import Tensor

from gosgd.gossip.rules.base import State
from gosgd.gossip.rules.peer_rule import PeerLink, PeerMessage, PeerRule


class AdPsgd(PeerRule):
    """AD-PSGD: worker i sends its weights s to a random neighbour j, which replies with its weights r.

        on the request:  x_j <- x_j + (s - r) / 2
        on the reply:    x_i <- x_i + (r - s) / 2

    The paper averages atomically. Here both workers keep training, and the opposite changes preserve their sum. If
    two workers' requests to each other cross, each request serves as the reply to the other, because two exchanges
    would swap the weights. On a one-way edge, a worker with an open request moves by 1/3 instead of 1/2.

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
        if message.sender == state["partner"]:
            weights.add_(message.weights.sub_(state["sent"]), alpha=0.5)
            state.update(partner=None, sent=None)
            return weights
        if message.reply:  # its request was given up during a network partition
            return weights
        if state["partner"] is not None and message.sender not in link.peers:
            # On a directed ring, equally fast workers would give away both halves of their weights in every round, and
            # oscillate. The sender moves halfway to this reply, which is a third of the way to the former weights.
            link.send(message.sender, weights=weights.lerp_(message.weights, 1 / 3), reply=True)
            return weights
        link.send(message.sender, weights=weights, reply=True)
        return weights.lerp_(message.weights, 0.5)

    def on_disconnect(self, peer: int, state: State) -> None:
        if state["partner"] == peer:
            state.update(partner=None, sent=None)
