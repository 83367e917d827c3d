"""Gossip with a constant mixing weight. Its consensus error is known exactly, so it can validate the simulator."""

from typing import Literal

from gosgd.gossip.communication_matrices import Merge, PeerMixing
from gosgd.gossip.methods.method_config import MethodConfig


class ConstantWeightConfig(MethodConfig):
    """After each local step of sender s, with probability rho, receiver r sets w_r <- (1 - weight) w_r + weight w_s."""

    method: Literal["constant_weight"] = "constant_weight"
    rho: float
    weight: float = 0.5

    def exchanges(self, workers):
        rule = PeerMixing("a push", lambda sender, receiver: Merge(receiver, sender, self.weight), self.rho)
        return [rule] if workers > 1 else []
