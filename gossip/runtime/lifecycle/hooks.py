"""Module and optimizer hooks that trigger weight exchanges from an unmodified training loop."""

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import nn
from torch.jit import ScriptModule
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from gosgd.gossip.weights.optimizer_hooks import (
    register_eager_post_hook,
    register_eager_pre_hook,
    reject_capture,
)


class BeforeTrainingPass:
    """Runs a callback before each eager forward pass of one of the modules in training mode, until it is removed."""

    def __init__(self, modules: Iterable[nn.Module], callback: Callable[[], object]) -> None:
        # Use a closure: with a bound method as the hook, deep-copying the model would also copy the callback's owner.
        def pre_hook(module: nn.Module, inputs: Any) -> None:
            if not torch.compiler.is_compiling() and module.training and torch.is_grad_enabled():
                callback()

        modules = [module for module in modules if not isinstance(module, ScriptModule)]  # which support no hooks
        # Prepend the hook so that it runs before FSDP2's pre-forward hook all-gathers the weights.
        self._handles = [module.register_forward_pre_hook(pre_hook, prepend=True) for module in modules]

    def remove(self) -> None:
        while self._handles:
            self._handles.pop().remove()


def after_each_step(optimizer: Optimizer, callback: Callable[[], None]) -> list[RemovableHandle]:
    """Register a callback that runs exactly once after each optimizer step."""
    updating = False

    def pre_hook(*_: Any) -> None:
        nonlocal updating
        updating = True

    def post_hook(*_: Any) -> None:
        nonlocal updating
        if updating:  # step hooks run twice if an optimizer subclass calls super().step()
            updating = False
            callback()

    return [register_eager_pre_hook(optimizer, pre_hook), register_eager_post_hook(optimizer, post_hook)]


def after_each_eager_step(optimizer: Optimizer, callback: Callable[[], None]) -> list[RemovableHandle]:
    """Like `after_each_step`, but reject a capture of the step, whose replays would not call `callback`."""
    reason = "gosgd.attach exchanges weights in its hook"
    fix = "use gosgd.build instead, and call exchange.step() after each replay"
    return [reject_capture(optimizer, f"{reason}; {fix}"), *after_each_step(optimizer, callback)]
