"""Optimizer hooks whose communication stays out of a compiled `optimizer.step()` and out of CUDA graphs."""

from collections.abc import Callable
from typing import Any

import torch
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from gosgd.utils.errors import UserError


def is_capturing() -> bool:
    """Return whether kernels are being recorded in a CUDA graph instead of being run."""
    return torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()  # type: ignore[no-untyped-call]


def run_eagerly(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a function so that it and its callees run eagerly, even inside compiled code."""

    # Dynamo sets an attribute on the function, which would fail on a bound method, so wrap it in a plain function.
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return torch.compiler.disable(wrapper)  # type: ignore[no-any-return, no-untyped-call, unused-ignore]


def outside_graphs(hook: Callable[..., Any]) -> Callable[..., Any]:
    """Run a hook eagerly, but not during a capture: each replay would repeat what was right for only one step."""
    return run_eagerly(lambda *args: None if is_capturing() else hook(*args))


def register_eager_pre_hook(optimizer: Optimizer, hook: Callable[..., Any]) -> RemovableHandle:
    return optimizer.register_step_pre_hook(outside_graphs(hook))


def register_eager_post_hook(optimizer: Optimizer, hook: Callable[..., Any]) -> RemovableHandle:
    return optimizer.register_step_post_hook(outside_graphs(hook))


def reject_capture(optimizer: Optimizer, reason_and_fix: str) -> RemovableHandle:
    """Raise `UserError` if a CUDA graph captures a step, for a hook without which its replays would be wrong."""

    def pre_hook(*_: Any) -> None:
        if is_capturing():
            raise UserError(f"got optimizer.step() inside a CUDA graph, expected it outside, because {reason_and_fix}")

    return optimizer.register_step_pre_hook(run_eagerly(pre_hook))
