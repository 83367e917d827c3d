"""Scales the update of an optimizer step that a CUDA graph replays, by a factor that changes between the replays."""

from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.optimizer_hooks import is_capturing, run_eagerly


class CapturedScaling:
    """Adds kernels to a captured step, which rescale its update of the exchanged tensors by a number on the GPU.

    A graph has recorded the learning rate, or its address, so changing it around the step would have no effect.

    Attributes:
        is_captured: whether a graph contains these kernels.
    """

    def __init__(self, flat: FlatParameters) -> None:
        self._flat = flat
        self._factor = torch.ones((), dtype=torch.float32, device=flat.vector.device)
        self._last_factor = 1.0
        self._before: list[tuple[Tensor, Tensor]] = []
        self.is_captured = False

    def attach(self, optimizer: Optimizer) -> list[RemovableHandle]:
        return [
            optimizer.register_step_pre_hook(run_eagerly(self._before_step)),
            optimizer.register_step_post_hook(run_eagerly(self._after_step)),
        ]

    def set_factor(self, factor: float) -> None:
        if factor != self._last_factor:
            self._last_factor = factor
            self._factor.fill_(factor)

    def _before_step(self, optimizer: Optimizer, *_: Any) -> None:
        if is_capturing():
            self.is_captured = True
            tensors = (tensor for group in optimizer.param_groups for tensor in group["params"])
            self._before = [(one.detach(), one.detach().clone()) for one in tensors if self._flat.exchanges(one)]

    def _after_step(self, *_: Any) -> None:
        while self._before:
            tensor, before = self._before.pop()
            tensor.addcmul_(before.sub_(tensor), 1 - self._factor)
