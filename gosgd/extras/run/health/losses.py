"""Finds the first loss that is not finite and has reached the weights."""

from __future__ import annotations

import math
import weakref
from collections import deque
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from gosgd.extras.run.health.late_values import LateValues
from gosgd.launch.diagnosis.findings import Finding
from gosgd.utils.errors import UserError


def is_damaged(tensor: Tensor) -> bool:
    """Return whether trained weights are not finite. Some -inf among them are a mask, as in a CRF."""
    local = tensor.to_local() if hasattr(tensor, "to_local") else tensor
    if not (local.is_floating_point() and local.numel() and local.layout == torch.strided):
        return False
    return not math.isfinite(local.detach().max().item())  # unlike `isfinite`, it needs no memory


def check_finite(weights: Iterable[Tensor]) -> None:
    """Raise a `UserError` if a trained tensor is not finite, so that it does not replace the last good checkpoint."""
    if any(tensor.requires_grad and is_damaged(tensor) for tensor in weights):
        raise UserError("the weights are not finite")


class LossWatch:
    """Watches one rank for a loss that is not finite and damages the weights.

    A `GradScaler` or the script may skip the update after such a loss, or repair its gradient. So the loss only makes
    this class look at the weights after the next update.

    Attributes:
        finding: the first one; later losses are not looked at.
    """

    def __init__(self, rank: int) -> None:
        self._rank = rank
        self._on_the_way: deque[tuple[int, LateValues]] = deque()
        self._suspect: tuple[int, float] | None = None
        self._optimizers: weakref.WeakSet[torch.optim.Optimizer] = weakref.WeakSet()
        self.finding: Finding | None = None

    def note_backward(self, roots: Any, step: int) -> None:
        """Check whether the loss of a backward pass is finite. On a GPU, queue a copy and check it later."""
        loss = roots[0] if isinstance(roots, tuple | list) and roots else roots
        if self.finding is not None or type(loss) is not Tensor or loss.numel() != 1 or loss.is_complex():
            return
        if loss.is_cpu:
            self._judge(step, loss.item())
        elif loss.is_cuda and not torch.cuda.is_current_stream_capturing():
            self._on_the_way.append((step, LateValues(loss.reshape(()))))
            self._read(waits=False)

    def note_update(self, optimizer: torch.optim.Optimizer) -> None:
        """Check the weights after an optimizer's step, if a loss before it was not finite."""
        if self._suspect is None and not self._on_the_way:
            return
        if self._on_the_way and torch.cuda.is_current_stream_capturing():  # a capture allows no query of an event
            return
        self._read(waits=False)
        self._optimizers.add(optimizer)
        self._check_weights()

    def finish(self) -> None:
        """Judge the last losses, at the end of the script."""
        self._read(waits=True)
        self._check_weights()

    def _read(self, waits: bool) -> None:
        while self._on_the_way and (waits or self._on_the_way[0][1].have_arrived):
            step, value = self._on_the_way.popleft()
            self._judge(step, value.read())

    def _judge(self, step: int, loss: float) -> None:
        if self._suspect is None and not math.isfinite(loss):
            self._suspect = step, loss

    def _check_weights(self) -> None:
        if self._suspect is None:
            return
        (step, loss), self._suspect = self._suspect, None
        groups = [group for optimizer in self._optimizers for group in optimizer.param_groups]
        if self.finding is None and any(is_damaged(one) for group in groups for one in group["params"]):
            text = (
                f"the loss of step {step} was {loss} on {{ranks}}, and its update has left weights that are not finite"
            )
            self.finding = Finding("loss", step, self._rank, text)
