"""An empty backward pass, which computes nothing but makes DDP all-reduce the existing gradients."""

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from gosgd.extras.run.synchronous.step.models import DDPModel


def make_empty_pass(models: Iterable[DDPModel]) -> None:
    due = [(model, model.summed_parameters()) for model in models]
    if parameters := [one for _, model_parameters in due for one in model_parameters]:
        with torch.enable_grad():
            root = _NoGradient.apply(*parameters)
        for model, model_parameters in due:
            if model_parameters:
                model.prepare_all_reduce([root])
        with _without_hooks(parameters):
            torch.autograd.backward(root)


@contextlib.contextmanager
def _without_hooks(parameters: Sequence[Tensor]) -> Iterator[None]:
    """Disable the script's gradient hooks in this context, because they have already run for these gradients."""
    kinds = ("_backward_hooks", "_post_accumulate_grad_hooks")
    hooks = [(registry, dict(registry)) for one in parameters for kind in kinds if (registry := getattr(one, kind))]
    for registry, _ in hooks:
        registry.clear()
    try:
        yield
    finally:
        for registry, saved in hooks:
            registry.update(saved)


class _NoGradient(torch.autograd.Function):
    """Connects parameters to a graph but gives them no gradient, which is enough to trigger DDP's hooks."""

    @staticmethod
    def forward(context: Any, *parameters: Tensor) -> Tensor:
        context.count = len(parameters)
        return parameters[0].new_zeros(())

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[None, ...]:
        return (None,) * context.count  # type: ignore[no-any-return]
