"""Detects the first non-finite loss whose optimizer step corrupted the weights."""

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
    """Return whether a tensor contains NaN or +inf, or only -inf. Some -inf values are allowed, as in a CRF's mask."""
    local = tensor.to_local() if hasattr(tensor, "to_local") else tensor
    if not (local.is_floating_point() and local.numel() and local.layout == torch.strided):
        return False
    return not math.isfinite(local.detach().max().item())  # unlike `isfinite`, `max` allocates no full-size tensor


def check_finite(weights: Iterable[Tensor]) -> None:
    """Raise `UserError` if a trainable tensor is not finite, so that the last good checkpoint is not overwritten."""
    if any(tensor.requires_grad and is_damaged(tensor) for tensor in weights):
        raise UserError("the weights are not finite")


class LossWatch:
    """Watches one rank for a non-finite loss that corrupts the weights, and keeps only the first in `finding`.

    A `GradScaler` or the script may skip the optimizer step after such a loss, or repair the gradients. A non-finite
    loss therefore only triggers a check of the weights after the next optimizer step.
    """

    def __init__(self, rank: int) -> None:
        self._rank = rank
        self._pending: deque[tuple[int, LateValues]] = deque()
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
            self._pending.append((step, LateValues(loss.reshape(()))))
            self._read(waits=False)

    def note_update(self, optimizer: torch.optim.Optimizer) -> None:
        """Check the weights after an optimizer's step, if a loss before it was not finite."""
        if self._suspect is None and not self._pending:
            return
        if self._pending and torch.cuda.is_current_stream_capturing():  # graph capture forbids querying events
            return
        self._read(waits=False)
        self._optimizers.add(optimizer)
        self._check_weights()

    def finish(self) -> None:
        """Wait for the pending GPU copies and check the remaining losses, at the end of the script."""
        self._read(waits=True)
        self._check_weights()

    def _read(self, waits: bool) -> None:
        while self._pending and (waits or self._pending[0][1].have_arrived):
            step, value = self._pending.popleft()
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
