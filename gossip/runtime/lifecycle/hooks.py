"""Hooks by which an exchange follows a training loop that does not call it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from gosgd.gossip.weights.optimizer_hooks import after_step, before_step


def before_training_pass(model: nn.Module, call: Callable[[], object]) -> RemovableHandle:
    """Make a call before each forward pass in training mode that is not compiled, and before all present hooks."""

    # This is a function and not a method, because a copy of the model must not contain a copy of the exchange.
    def before(module: nn.Module, inputs: Any) -> None:
        if not torch.compiler.is_compiling() and module.training and torch.is_grad_enabled():
            call()

    # The hook comes first, because FSDP2 gathers the weights in a hook of its own.
    return model.register_forward_pre_hook(before, prepend=True)


def after_each_step(optimizer: Optimizer, call: Callable[[], None]) -> list[RemovableHandle]:
    """Make a call once after every step of an optimizer."""
    updating = False

    def before(*_: Any) -> None:
        nonlocal updating
        updating = True

    def after(*_: Any) -> None:
        nonlocal updating
        if updating:  # the hooks run twice if the step of a subclass calls that of its base
            updating = False
            call()

    return [before_step(optimizer, before), after_step(optimizer, after)]
