"""Selects parameters by glob patterns, for `train.freeze` and `optimizer.groups`."""

from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Any

from pydantic import BaseModel, ConfigDict
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.parameter import is_lazy

from gosgd.utils.errors import UserError, clip, suggestion


class GroupOptions(BaseModel):
    """An entry of `optimizer.groups`. Its other keys are options of the optimizer.

    Attributes:
        match: glob pattern for the names of parameters or modules.
    """

    model_config = ConfigDict(extra="allow", frozen=True, strict=True)
    match: str

    def options(self) -> dict[str, Any]:
        """Return this group's overrides of the optimizer options."""
        return dict(self.model_extra or {})


def _matches(name: str, pattern: str) -> bool:
    return fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*")


def matching_parameters(model: nn.Module, pattern: str, key: str) -> set[Tensor]:
    """Return the parameters that match a glob pattern, by their own name or by a parent module's name.

    Raises:
        UserError: no parameter matches. The message starts with the config key `key`.
    """
    named_params = dict(model.named_parameters(remove_duplicate=False))
    matches: set[Tensor] = {named_params[name] for name in named_params if _matches(name, pattern)}
    if not matches:
        module_names = list(dict.fromkeys(name.rpartition(".")[0] or name for name in named_params))
        examples = module_names if len(module_names) <= 6 else [*module_names[:3], "...", *module_names[-3:]]
        raise UserError(
            f"{key}: got {pattern!r}, which matches no parameter, expected a pattern for names such as"
            f" {clip(', '.join(examples), 400)}{suggestion(pattern, module_names)}"
        )
    return matches


def freeze(model: nn.Module, patterns: Sequence[str]) -> None:
    """Exclude the matching parameters from training.

    Raises:
        UserError: a pattern matches nothing, or nothing is left to train.
    """
    for pattern in patterns:
        for parameter in matching_parameters(model, pattern, "train.freeze"):
            parameter.requires_grad = False
    if patterns and not any(parameter.requires_grad for parameter in model.parameters()):
        raise UserError(f"train.freeze: got {list(patterns)}, which freezes the whole model, expected a part of it")


def freeze_batch_norm(model: nn.Module, patterns: Sequence[str]) -> None:
    """Freeze the running statistics of frozen batch norm layers, or of all such layers if `patterns` is empty.

    Raises:
        UserError: the model has such layers but none is frozen, or one is lazy.
    """
    layers = {name: module for name, module in model.named_modules() if isinstance(module, _BatchNorm)}
    frozen_layers = {name: layer for name, layer in layers.items() if not patterns or _is_frozen(name, layer, patterns)}
    if layers and not frozen_layers:
        raise UserError(
            f"train.freeze_batch_norm: got train.freeze {list(patterns)}, which freezes no batch normalization layer;"
            f" add one, such as {next(iter(layers))!r}, or remove train.freeze_batch_norm"
        )
    for name, layer in frozen_layers.items():
        if any(map(is_lazy, layer.buffers())):
            raise UserError(
                f"train.freeze_batch_norm: got the lazy layer {name!r}, expected one with statistics; use a layer with"
                " num_features"
            )
        layer.eval()
        # Turn the statistics into frozen parameters. Buffers are averaged across workers, which adds rounding error.
        for key in ("running_mean", "running_var"):
            if (statistic := getattr(layer, key)) is not None:
                setattr(layer, key, nn.Parameter(statistic, requires_grad=False))


def _is_frozen(name: str, layer: _BatchNorm, patterns: Sequence[str]) -> bool:
    if layer.affine:
        return not any(parameter.requires_grad for parameter in layer.parameters(recurse=False))
    return any(_matches(f"{name}.running_mean", pattern) for pattern in patterns)


def assign_groups(model: nn.Module, groups: Sequence[GroupOptions]) -> dict[Tensor, int]:
    """Return the index of the first matching group for each trainable parameter that has one.

    Raises:
        UserError: a group would be empty.
    """
    group_indices: dict[Tensor, int] = {}
    for index, group in enumerate(groups):
        matches = matching_parameters(model, group.match, "optimizer.groups")
        unassigned = [parameter for parameter in matches if parameter.requires_grad and parameter not in group_indices]
        if not unassigned:
            raise UserError(
                f"optimizer.groups: {group.match!r} selects nothing, because its parameters are all frozen or in"
                " earlier groups; the first match applies, so put specific patterns first"
            )
        group_indices |= dict.fromkeys(unassigned, index)
    return group_indices
