"""Replaces a ReLU with a step function to measure accuracy with one bit per neuron (Blot's thesis, table 4.2)."""

import copy
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn

from gosgd.regularizers.layer_selection import probe, run_with_hooks
from gosgd.utils.errors import UserError

Batch = tuple[Tensor, Tensor]


class BinaryActivation(nn.Module):
    """A step function that outputs m if its input is at least m, and 0 otherwise (Blot's thesis, section 4.4.4).

    Args:
        mean: the threshold m of each channel, which is its mean positive activation. Shape [C] for inputs [N, C, ...].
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
        UserError: the model has no `nn.ReLU` module, for example because it only calls `functional.relu`.
    """
    modules = {name: module for name, module in model.named_modules() if isinstance(module, nn.ReLU)}
    if not modules:
        layer_types = sorted({type(module).__name__ for module in model.modules() if not list(module.children())})
        raise UserError(
            f"got {type(model).__name__} without nn.ReLU modules (it has {', '.join(layer_types)}), expected at least"
            " one: the binary activation replaces a ReLU"
        )
    return modules


def positive_means(model: nn.Module, name: str, batches: Iterable[Batch]) -> Tensor:
    """Return the per-channel mean of the positive inputs to the ReLU `name` in eval mode, or 0 if none is positive.

    The sum is divided by the number of positive inputs, not of all inputs, as in the SHADE paper (Blot et al.).
    """
    relu = {name: model.get_submodule(name)}
    sums: list[Tensor] = []
    counts: list[Tensor] = []
    for x, _ in batches:
        for _, output in probe(model, relu, x)[name]:
            unit_outputs = output.transpose(0, 1).flatten(1)
            sums.append(unit_outputs.sum(1))
            counts.append((unit_outputs > 0).sum(1))
    return torch.stack(sums).sum(0) / torch.stack(counts).sum(0).clamp_min(1)


def binarize(model: nn.Module, name: str, batches: Iterable[Batch]) -> tuple[nn.Module, list[nn.Parameter]]:
    """Return a copy of the model with the ReLU `name` binarized, and the parameters of the layers after that ReLU.

    Args:
        batches: calibration data for the thresholds. The first batch is also used to find the layers' call order.
    """
    batch_list = list(batches)
    mean = positive_means(model, name, batch_list)
    model_copy = copy.deepcopy(model)
    model_copy.set_submodule(name, BinaryActivation(mean))
    call_order = _call_order(model_copy, batch_list[0][0])
    later_layers = call_order[call_order.index(name) + 1 :]
    upstream_ids = {
        id(p)
        for layer in call_order[: call_order.index(name)]
        for p in model_copy.get_submodule(layer).parameters(False)
    }
    later_params = {id(p): p for layer in later_layers for p in model_copy.get_submodule(layer).parameters(False)}
    return model_copy, [parameter for param_id, parameter in later_params.items() if param_id not in upstream_ids]


def _call_order(model: nn.Module, x: Tensor) -> list[str]:
    """Return the names of the leaf modules in the order in which they are first called."""
    called_names: dict[str, None] = {}

    def make_hook(name: str) -> Any:
        return lambda module, inputs: called_names.setdefault(name)

    leaf_modules = [(name, module) for name, module in model.named_modules() if not list(module.children())]
    run_with_hooks(model, x, [module.register_forward_pre_hook(make_hook(name)) for name, module in leaf_modules])
    return list(called_names)


def fine_tune(model: nn.Module, parameters: list[nn.Parameter], batches: Iterable[Batch], lr: float = 1e-3) -> None:
    """Fine-tune `parameters` with Adam, one step per batch. Eval mode keeps normalization statistics frozen."""
    model.eval()
    trainable_ids = {id(parameter) for parameter in parameters}
    for parameter in model.parameters():
        parameter.requires_grad_(id(parameter) in trainable_ids)
    optimizer = torch.optim.Adam(parameters, lr=lr)
    for x, y in batches:
        optimizer.zero_grad(set_to_none=True)
        outputs = model(x)
        logits = getattr(outputs, "logits", outputs)  # Hugging Face models return an output object
        torch.autograd.backward(nn.functional.cross_entropy(logits, y))
        optimizer.step()
