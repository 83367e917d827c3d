"""Binary activations instead of a ReLU, to measure the accuracy with one bit per neuron (thesis 4.4.4, table 4.2)."""

from __future__ import annotations

import copy
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn

from gosgd.regularizers.layer_selection import probe, run_with_hooks
from gosgd.utils.errors import UserError

Batch = tuple[Tensor, Tensor]


class BinaryActivation(nn.Module):
    """m · 1(y >= m), where m is the mean of the positive values of each neuron or channel (thesis 4.4.4).

    Args:
        mean: m, [D] or [C]; for inputs [N, D] or [N, C, ...].
    """

    mean: Tensor

    def __init__(self, mean: Tensor) -> None:
        super().__init__()
        self.register_buffer("mean", mean)

    def forward(self, y: Tensor) -> Tensor:
        mean = self.mean.view(-1, *[1] * (y.dim() - 2))
        return mean * (y >= mean)


def relus(model: nn.Module) -> dict[str, nn.ReLU]:
    """ReLU modules of a model by name, in order.

    Raises:
        UserError: there are none. Calls of `functional.relu` cannot be replaced.
    """
    found = {name: module for name, module in model.named_modules() if isinstance(module, nn.ReLU)}
    if not found:
        kinds = sorted({type(module).__name__ for module in model.modules() if not list(module.children())})
        raise UserError(
            f"got {type(model).__name__} without nn.ReLU modules (it has {', '.join(kinds)}), expected at least one:"
            " the binary activation replaces a ReLU"
        )
    return found


def positive_means(model: nn.Module, name: str, batches: Iterable[Batch]) -> Tensor:
    """Mean of the positive inputs of the ReLU `name` for each neuron or channel, in evaluation mode; 0 without any.

    The thesis says "positive part", which could include the ReLU's zeros. The SHADE paper has the same table, and
    averages the positive values alone.
    """
    relu = {name: model.get_submodule(name)}
    sums: list[Tensor] = []
    counts: list[Tensor] = []
    for x, _ in batches:
        for _, output in probe(model, relu, x)[name]:
            by_unit = output.transpose(0, 1).flatten(1)
            sums.append(by_unit.sum(1))
            counts.append((by_unit > 0).sum(1))
    return torch.stack(sums).sum(0) / torch.stack(counts).sum(0).clamp_min(1)


def binarized(model: nn.Module, name: str, batches: Iterable[Batch]) -> tuple[nn.Module, list[nn.Parameter]]:
    """Copy a model with a binary activation instead of the ReLU `name`; also returns the parameters after it.

    Args:
        batches: for the means of the activation; the first batch also determines the order of the layers.
    """
    kept = list(batches)
    mean = positive_means(model, name, kept)
    changed = copy.deepcopy(model)
    changed.set_submodule(name, BinaryActivation(mean))
    order = _order(changed, kept[0][0])
    later = order[order.index(name) + 1 :]
    earlier = {id(p) for called in order[: order.index(name)] for p in changed.get_submodule(called).parameters(False)}
    after = {id(p): p for called in later for p in changed.get_submodule(called).parameters(False)}
    return changed, [parameter for number, parameter in after.items() if number not in earlier]


def _order(model: nn.Module, x: Tensor) -> list[str]:
    """Names of the modules without submodules, in the order of their first calls."""
    called: dict[str, None] = {}

    def watch(name: str) -> Any:
        return lambda module, inputs: called.setdefault(name)

    leaves = [(name, module) for name, module in model.named_modules() if not list(module.children())]
    run_with_hooks(model, x, [module.register_forward_pre_hook(watch(name)) for name, module in leaves])
    return list(called)


def tune(model: nn.Module, parameters: list[nn.Parameter], batches: Iterable[Batch], lr: float = 1e-3) -> None:
    """Train some parameters of a model with Adam, in evaluation mode so that normalization does not change.

    Args:
        batches: one for each step.
    """
    model.eval()
    chosen = {id(parameter) for parameter in parameters}
    for parameter in model.parameters():
        parameter.requires_grad_(id(parameter) in chosen)
    optimizer = torch.optim.Adam(parameters, lr=lr)
    for x, y in batches:
        optimizer.zero_grad(set_to_none=True)
        outputs = model(x)
        logits = getattr(outputs, "logits", outputs)  # models of transformers return them by name
        torch.autograd.backward(nn.functional.cross_entropy(logits, y))
        optimizer.step()
