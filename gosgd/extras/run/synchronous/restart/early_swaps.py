"""Notices weights that a script swaps in right after an update, before gosgd can store the trained ones."""

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

_SAMPLE_SIZE = 16


def _can_sample(parameter: Tensor) -> bool:
    """A slice of a sharded or channels-last tensor would cost a collective or a copy."""
    is_plain = type(parameter) is nn.Parameter and parameter.layout == torch.strided
    return is_plain and parameter.numel() >= _SAMPLE_SIZE and parameter.is_contiguous()


class EarlySwaps:
    """Follows a few values of one trained parameter. It waits for the device only outside the training steps."""

    def __init__(self) -> None:
        self._parameter: Tensor | None = None
        self._trained: Tensor | None = None
        self._edits: Tensor | None = None  # of the previous step, in which clipping would have made some too

    def after_update(self, optimizer: Optimizer) -> None:
        trained = (one for group in optimizer.param_groups for one in group["params"] if one.grad is not None)
        self._parameter = next(filter(_can_sample, trained), None)
        self._trained = None if self._parameter is None else self._sample().clone()

    def before_step(self) -> None:
        if self._trained is not None:
            self._edits, self._trained = self._differences(self._trained), None

    def before_use(self) -> None:
        """From here on, gosgd stores the weights if a recovery needs them."""
        if not self.has_swapped():
            self._trained = None

    def has_swapped(self) -> bool:
        if self._trained is None or self._edits is None:
            return False
        return not self._edits.any() and bool(self._differences(self._trained).any())

    def _differences(self, trained: Tensor) -> Tensor:
        sample = self._sample().to(trained)  # the script may have moved or resized its model
        return sample != trained[: len(sample)]

    def _sample(self) -> Tensor:
        assert self._parameter is not None
        return self._parameter.detach().flatten()[:_SAMPLE_SIZE]
