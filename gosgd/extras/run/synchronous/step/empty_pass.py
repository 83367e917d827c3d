"""A backward pass that computes nothing, and in which DDP all-reduces the gradients that its parameters have."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from gosgd.extras.run.synchronous.step.models import DDPModel


def make_empty_pass(models: Iterable[DDPModel]) -> None:
    """Make DDP all-reduce the current gradients of some models, by a backward pass that adds nothing."""
    due = [(model, model.summed_parameters()) for model in models]
    if parameters := [one for _, its in due for one in its]:
        with torch.enable_grad():
            root = _Touch.apply(*parameters)  # type: ignore[no-untyped-call]
        for model, its in due:
            if its:
                model.prepare_all_reduce([root])
        with _without_hooks(parameters):
            torch.autograd.backward(root)


@contextlib.contextmanager
def _without_hooks(parameters: Sequence[Tensor]) -> Iterator[None]:
    """Keep the script's hooks from being called in a block. They have seen their gradients."""
    kinds = ("_backward_hooks", "_post_accumulate_grad_hooks")
    hooks = [(own, dict(own)) for one in parameters for kind in kinds if (own := getattr(one, kind))]
    for own, _ in hooks:
        own.clear()
    try:
        yield
    finally:
        for own, before in hooks:
            own.update(before)


class _Touch(torch.autograd.Function):
    """Reaches parameters without a gradient, which is enough for DDP's hooks."""

    @staticmethod
    def forward(context: Any, *parameters: Tensor) -> Tensor:
        context.count = len(parameters)
        return parameters[0].new_zeros(())

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[None, ...]:
        return (None,) * context.count  # type: ignore[no-any-return]
