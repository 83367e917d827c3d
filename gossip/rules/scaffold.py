"""The SCAFFOLD update rule, which corrects client drift with control variates."""

import torch
from torch import Tensor

from gosgd.gossip.rules.base import MixFunction, State, UpdateRule


class Scaffold(UpdateRule):
    """Corrects client drift with control variates: c_i estimates the local gradient, and c the global gradient.

        each step:      y <- y - lr (g - c_i + c)
        each exchange:  c_i' = mean of g in this round
                        c <- K (c + c_i' - c_i)
                        x, y <- K (x + global_lr (y - x))

    Only the correction c - c_i is stored. With plain SGD, c_i' equals c_i - c + (x - y) / (tau lr).

    Karimireddy et al. 2020, SCAFFOLD: Stochastic controlled averaging for federated learning, algorithm 1 with option
    II. The paper uses the complete graph. On other graphs, each worker has its own x and c.
    """

    def __init__(self, global_lr: float = 1.0) -> None:
        if not global_lr > 0:
            raise ValueError(f"got global_lr={global_lr}, expected above 0")
        self.global_lr = global_lr

    def init(self, weights: Tensor) -> State:
        return {"x": weights, "correction": torch.zeros_like(weights), "sum": torch.zeros_like(weights), "steps": 0}

    def gradient(self, gradient: Tensor, weights: Tensor, state: State, mix: MixFunction) -> Tensor:
        gradient += state["correction"]
        state["sum"] += gradient
        state["steps"] += 1
        return gradient

    def exchange(self, weights: Tensor, state: State, mix: MixFunction) -> Tensor:
        mean_corrected_gradient = state["sum"].div_(state["steps"])
        state["correction"] += mix(mean_corrected_gradient).sub_(mean_corrected_gradient)
        mixed_weights = mix(state["x"].lerp_(weights, self.global_lr))
        state.update(x=mixed_weights, sum=mean_corrected_gradient.zero_(), steps=0)
        return mixed_weights
