"""Checks that a worker exchanges what it trains, and that its weights are precise enough to be trained."""

import logging
from collections.abc import Iterable

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from gosgd.gossip.weights.flat_parameters import FlatParameters
from gosgd.gossip.weights.optimizer_hooks import run_eagerly
from gosgd.utils.checks import Checks
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")

CHECK_INTERVAL = 100
"""Number of steps between checks that all trainable parameters are exchanged."""


def check_optimizer_precision(optimizers: Iterable[Optimizer], checks: Checks) -> None:
    """Stop if an optimizer of PyTorch or gosgd updates 16-bit weights. Others may compensate for the rounding."""
    for optimizer in optimizers:
        dtypes = {one.dtype for group in optimizer.param_groups for one in group["params"] if one.requires_grad}
        narrow_dtypes = dtypes & {torch.bfloat16, torch.float16}
        if narrow_dtypes and type(optimizer).__module__.startswith(("torch.optim.", "gosgd.")):
            checks.fail(
                "low_precision_weights",
                f"{type(optimizer).__name__} got trained weights of {narrow_dtypes.pop()}, expected float32, because"
                " small updates are lost to rounding; keep them in float32, and use torch.autocast for speed",
            )


class WeightChecks:
    """Reports trainable parameters that a worker does not exchange."""

    def __init__(self, flat: FlatParameters, rank: int, checks: Checks) -> None:
        self._flat = flat
        self._rank = rank
        self._checks = checks
        self._updates = 0
        self._update_hook: RemovableHandle | None = None
        self._has_failed = False

    def check_all_exchanged(self) -> None:
        """Stop the job if a parameter was added or unfrozen after the exchange was built."""
        try:
            self._flat.check_complete()
        except UserError as error:
            if not self._has_failed:
                self._has_failed = True
                self._checks.fail("unexchanged_tensors", str(error))

    def expect_steps(self) -> None:
        """Count the model's updates until the first step. Call this if only such steps keep the workers together."""
        if self._update_hook is None:
            self._update_hook = register_optimizer_step_pre_hook(run_eagerly(self._count_update))

    def _count_update(self, optimizer: Optimizer, *_: object) -> None:
        parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
        self._updates += any(map(self._flat.exchanges, parameters))

    def stop_counting(self) -> None:
        if self._update_hook is not None:
            self._update_hook.remove()
            self._update_hook = None

    def report_no_steps(self) -> None:
        """Report at shutdown that `Exchange.step()` was never called, so no weights were exchanged."""
        problem = (
            "the exchange has taken no step, so it has exchanged nothing; pass gosgd.attach() the optimizer whose"
            " step() your training loop calls, or call exchange.step() after each update"
        )
        if self._updates > 1:  # a loop may end between an update and its exchange
            self._checks.fail("unexchanged_tensors", f"the model has been updated, but {problem}")
        else:
            _log.warning("worker %d: %s", self._rank, problem)

    def warn_if_incomplete(self) -> None:
        """Only warn at shutdown, because the script may have unfrozen or added the parameter after its last step."""
        try:
            self._flat.check_complete()
        except UserError as error:
            if not self._has_failed:
                _log.warning("worker %d: %s", self._rank, error)
