"""Gossip with a constant mixing weight; its exact consensus error is known and checks the simulator."""

from typing import Literal

from gosgd.gossip.communication_matrices import Merge, PeerMixing
from gosgd.gossip.methods.method_config import MethodConfig


class ConstantWeightConfig(MethodConfig):
    """w_r <- (1 - a) w_r + a w_s with probability rho after each local step of s."""

    method: Literal["constant_weight"] = "constant_weight"
    rho: float
    weight: float = 0.5

    def exchanges(self, workers):
        rule = PeerMixing("a push", lambda sender, receiver: Merge(receiver, sender, self.weight), self.rho)
        return [rule] if workers > 1 else []
