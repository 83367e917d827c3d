"""The gradient tracking update rule, in which each worker follows an estimate of the global mean gradient."""

import torch
from torch import Tensor

from gosgd.gossip.rules.base import MixFunction, State, UpdateRule


class GradientTracking(UpdateRule):
    """Follows an estimate y of the mean gradient of all workers, which removes the bias from non-IID data.

        y <- K y + g - g_previous
        x <- K (x - lr y)

    y is mixed in every step, whatever tau is. For local steps without communication, use `Scaffold`.

    Pu and Nedić 2021, Distributed stochastic gradient tracking methods.
    """

    gradient_needs_mix = True

    def init(self, weights: Tensor) -> State:
        return {"tracker": torch.zeros_like(weights), "previous": torch.zeros_like(weights)}

    def gradient(self, gradient: Tensor, weights: Tensor, state: State, mix: MixFunction) -> Tensor:
        tracker = mix(state["tracker"]).add_(gradient).sub_(state["previous"])
        state.update(tracker=tracker, previous=gradient)
        return tracker
