"""Warns when `GradScaler` has skipped an optimizer step, which shifts a synchronous worker's exchanges.

Taking over the loss scaling, as update rules do, would break wrappers of the optimizer and Lightning's gradient
clipping. A skipped step runs no hook, so it is inferred from the loss scale of the next one.
"""

import inspect
import logging
import traceback

from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

_log = logging.getLogger("gosgd")


class SkippedStepWarning:
    """Watches the steps of one optimizer, and warns once."""

    def __init__(self, optimizer: Optimizer, rank: int) -> None:
        self._optimizer = optimizer
        self._rank = rank
        self._is_first_step = True
        self._scaler: GradScaler | None = None
        self._expected_scale = 0.0

    def after_step(self) -> None:
        if self._is_first_step:
            self._is_first_step = False
            if not getattr(self._optimizer, "_step_supports_amp_scaling", False):  # fused steps always run
                self._scaler = _calling_scaler()
            self._expected_scale = getattr(self._scaler, "_init_scale", 0.0)
        if self._scaler is None:
            return
        state = self._scaler.state_dict()
        if state["scale"] < self._expected_scale * (1 + state["backoff_factor"]) / 2:  # with a margin for rounding
            self._scaler = None
            _log.warning(
                "worker %d: GradScaler has skipped a step, so this worker's exchanges now come an iteration later;"
                " create the optimizer with fused=True, or use gosgd.build and call exchange.step() in every iteration",
                self._rank,
            )
        will_grow = state.get("_growth_tracker", 0) + 1 == state["growth_interval"]
        self._expected_scale = state["scale"] * (state["growth_factor"] if will_grow else 1)


def _calling_scaler() -> GradScaler | None:
    frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()) if frame.f_code.co_name == "step")
    callers = (frame.f_locals.get("self") for frame in frames)
    return next((caller for caller in callers if isinstance(caller, GradScaler) and caller.is_enabled()), None)
