"""The FedProx update rule, which adds a proximal term to the local loss."""

from torch import Tensor

from gosgd.gossip.rules.base import MixFunction, State, UpdateRule


class FedProx(UpdateRule):
    """Adds mu / 2 ||x - anchor||^2 to the local loss, where the anchor is the result of the last exchange.

        each step:      x <- x - lr (g + mu (x - anchor))
        each exchange:  x, anchor <- K x

    Li et al. 2020, Federated optimization in heterogeneous networks. The paper uses the complete graph.
    """

    def __init__(self, mu: float = 0.01) -> None:
        if not mu >= 0:
            raise ValueError(f"got mu={mu}, expected 0 or more")
        self.mu = mu

    def init(self, weights: Tensor) -> State:
        return {"anchor": weights}

    def gradient(self, gradient: Tensor, weights: Tensor, state: State, mix: MixFunction) -> Tensor:
        return gradient.add_(weights.sub_(state["anchor"]), alpha=self.mu)

    def exchange(self, weights: Tensor, state: State, mix: MixFunction) -> Tensor:
        state["anchor"] = anchor = mix(weights)
        return anchor
