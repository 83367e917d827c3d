"""A hook that sees the final, unscaled gradients of every optimizer step, also with a closure or a `GradScaler`."""

from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer

from gosgd.gossip.weights.learning_rate_scaling import StepArguments, find_closure
from gosgd.gossip.weights.optimizer_hooks import register_eager_post_hook, register_eager_pre_hook, reject_capture

_HANDLES_SCALING = "_step_supports_amp_scaling"


class UpdateHook:
    """Calls `before_update` in each step of an optimizer.

    After an overflow, `GradScaler` would skip the step on one worker while its neighbours block in `mix`. This hook
    therefore takes over loss scaling: the step always runs, but its gradients are discarded after an overflow.
    """

    def __init__(self, optimizer: Optimizer, before_update: Callable[[], None]) -> None:
        self.optimizer = optimizer
        self._before_update = before_update
        self._in_step = False
        self._handled_scaling = getattr(optimizer, _HANDLES_SCALING, False)
        self._handles = [
            register_eager_pre_hook(optimizer, self._before_step),
            register_eager_post_hook(optimizer, self._after_step),
            reject_capture(
                optimizer,
                "the update rule changes the gradient in its hook; capture only the forward and backward pass",
            ),
        ]
        self.take_over_scaling()

    def take_over_scaling(self) -> None:
        """Make `GradScaler` call `optimizer.step()` even after an overflow. Loading a checkpoint may undo this."""
        setattr(self.optimizer, _HANDLES_SCALING, True)

    def remove(self) -> None:
        """Remove the hooks and restore the optimizer's loss-scaling flag."""
        setattr(self.optimizer, _HANDLES_SCALING, self._handled_scaling)
        for handle in self._handles:
            handle.remove()

    def _before_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> StepArguments | None:
        if self._in_step:  # step hooks run twice if an optimizer subclass calls super().step()
            return None
        self._in_step = True
        closure = find_closure(args, kwargs)
        if closure is None:
            self._prepare_gradients()
            return None

        def closure_with_hook() -> Any:
            self._in_step = False  # torch skips the post-hook if the closure raises, and the script may go on
            loss = closure()
            self._in_step = True
            self._prepare_gradients()
            return loss

        if len(args) > 1:
            return (args[0], closure_with_hook, *args[2:]), kwargs
        return args, kwargs | {"closure": closure_with_hook}

    def _after_step(self, *_: Any) -> None:
        self._in_step = False

    def _prepare_gradients(self) -> None:
        optimizer: Any = self.optimizer  # GradScaler sets `found_inf` and `grad_scale` during the step
        found_inf, scale = getattr(optimizer, "found_inf", None), getattr(optimizer, "grad_scale", None)
        if found_inf is None:
            self._before_update()
            return
        optimizer.found_inf = optimizer.grad_scale = None
        if found_inf:
            optimizer.zero_grad(set_to_none=True)
            self._before_update()
            optimizer.zero_grad(set_to_none=True)
            return
        if scale is not None:  # None if the training loop has already called scaler.unscale_()
            for parameter in (param for group in optimizer.param_groups for param in group["params"]):
                if parameter.grad is not None:
                    parameter.grad.div_(scale)
        self._before_update()
