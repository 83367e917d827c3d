"""Optimizer hooks that run eagerly, so that compiling `optimizer.step()` does not trace their communication code."""

from collections.abc import Callable
from typing import Any

import torch
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle


def run_eagerly(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a function so that it and its callees run eagerly, even inside compiled code."""

    # Dynamo sets an attribute on the function, which would fail on a bound method, so wrap it in a plain function.
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return torch.compiler.disable(wrapper)  # type: ignore[no-any-return, no-untyped-call, unused-ignore]


def register_eager_pre_hook(optimizer: Optimizer, hook: Callable[..., Any]) -> RemovableHandle:
    return optimizer.register_step_pre_hook(run_eagerly(hook))


def register_eager_post_hook(optimizer: Optimizer, hook: Callable[..., Any]) -> RemovableHandle:
    return optimizer.register_step_post_hook(run_eagerly(hook))
