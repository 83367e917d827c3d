"""Keeps each parameter of `MuonAdamW` in a group for Muon or for AdamW, as the selection of hidden matrices says."""

import logging
from collections.abc import Collection, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from gosgd.gossip.weights.hidden_matrices import HiddenMatrices
from gosgd.gossip.weights.orthogonal_updates import orthogonal_share
from gosgd.trainers.optim.optimizers import ParamGroup
from gosgd.utils.module_names import without_compile_wrappers

_log = logging.getLogger("gosgd")
_CONTENT_KEYS = ("params", "muon", "selected", "excluded")


def _uses_muon(selection: HiddenMatrices, weight: Tensor) -> bool:
    is_adapter = "lora_" in selection.names[weight] and weight not in selection.included  # PEFT's documented prefix
    has_matrices = weight.ndim == 2 or (weight.ndim == 3 and min(weight.shape[1:]) > 1)
    return weight in selection.selected and weight not in selection.kernels and has_matrices and not is_adapter


def split_muon_group(groups: list[ParamGroup], selection: HiddenMatrices) -> list[ParamGroup]:
    """Move the trainable hidden matrices into a new first parameter group for Muon."""
    names = {one: name for one, name in selection.names.items() if one.requires_grad and _uses_muon(selection, one)}
    others = [group | {"params": [tensor for tensor in group["params"] if tensor not in names]} for group in groups]
    return [{"params": list(names), "muon": True, "selected": list(names.values())}, *others]


class MuonGroups:
    """Moves parameters between groups that differ only in `muon`.

    Learning rate schedulers need a fixed number of groups, so a missing one of such a pair is added at the start.
    """

    def __init__(self, optimizer: Optimizer, selection: HiddenMatrices, exclude: Sequence[str]) -> None:
        self._selection = selection
        self._order = {parameter: index for index, parameter in enumerate(selection.names)}
        self._revision = selection.revision
        selection.watch({tensor for group in optimizer.param_groups for tensor in group["params"]})
        self._twins: dict[Tensor, dict[bool, int]] = {}  # the index of a weight's group, by its value of `muon`
        for index, group in enumerate(list(optimizer.param_groups)):
            for weight in group["params"]:
                if weight in selection.undecided and weight not in selection.kernels:
                    self._twins[weight] = {group["muon"]: index, not group["muon"]: _twin_index(optimizer, group)}
        if exclude:
            optimizer.param_groups[0]["excluded"] = [exclude] if isinstance(exclude, str) else list(exclude)
        self._log_split(optimizer)

    @property
    def is_final(self) -> bool:
        return self._selection.undecided.isdisjoint(self._twins) and self._revision == self._selection.revision

    def uses_muon(self, weight: Tensor) -> bool:
        return _uses_muon(self._selection, weight)

    def update(self, optimizer: Optimizer) -> None:
        """Follow the forward passes since the last step."""
        selection = self._selection
        selection.update()
        if self._revision != selection.revision:
            self._revision = selection.revision
            if self._move(optimizer, {weight for weight in self._twins if _uses_muon(selection, weight)}):
                self._log_split(optimizer)

    def match(self, optimizer: Optimizer, state_dict: dict[str, Any]) -> None:
        """Take over the selection of a saved state, unless the user has changed `exclude` since."""
        groups = state_dict.get("param_groups", [])
        if not groups or groups[0].get("excluded") not in (None, optimizer.param_groups[0].get("excluded")):
            return
        if any(group.get("muon") and "selected" not in group for group in groups[:1]):
            return  # the user has built those groups
        saved = {name for group in groups if group.get("muon") for name in group.get("selected", ())}
        saved = set(map(_plain_name, saved))
        self._move(optimizer, {weight for weight in self._twins if _plain_name(self._selection.names[weight]) in saved})

    def keep_trained(self, optimizer: Optimizer) -> None:
        """Parameters with a loaded state stay where they are."""
        trained = [weight for weight in self._twins if optimizer.state.get(weight)]
        self._selection.keep(trained, {weight for weight in trained if "momentum_buffer" in optimizer.state[weight]})

    def _move(self, optimizer: Optimizer, for_muon: Collection[Tensor]) -> bool:
        groups, changed = optimizer.param_groups, set()
        members = [dict.fromkeys(group["params"]) for group in groups]
        for weight, twins in self._twins.items():
            source, target = twins[weight not in for_muon], twins[weight in for_muon]
            if weight in members[source]:
                members[target][weight] = members[source].pop(weight)
                optimizer.state.pop(weight, None)
                changed |= {source, target}
        for index in changed:
            group = groups[index]
            group["params"] = sorted(members[index], key=lambda tensor: self._order.get(tensor, len(self._order)))
            if "selected" in group:
                group["selected"] = [self._selection.names[one] for one in group["params"] if one in self._order]
        return bool(changed)

    def _log_split(self, optimizer: Optimizer) -> None:
        muon, adamw = (
            [tensor for group in optimizer.param_groups if group["muon"] == is_muon for tensor in group["params"]]
            for is_muon in (True, False)
        )
        _log.log(
            logging.INFO if muon or any(map(self._selection.may_select, self._twins)) else logging.WARNING,
            f"muon: Muon updates {len(muon)} hidden matrices with {sum(map(torch.numel, muon)):,} parameters"
            f" ({orthogonal_share([optimizer]) or 0:.1%}), AdamW {len(adamw)} tensors with"
            f" {sum(map(torch.numel, adamw)):,}",
        )


def _plain_name(name: str) -> str:
    """Earlier releases stored the names of a model in DDP with its prefix."""
    return without_compile_wrappers(name).removeprefix("module.")


def _twin_index(optimizer: Optimizer, group: ParamGroup) -> int:
    for index, other in enumerate(optimizer.param_groups):
        if other["muon"] != group["muon"] and _options(other) == _options(group):
            return index
    optimizer.add_param_group(_options(group) | {"params": [], "muon": not group["muon"], "selected": []})
    return len(optimizer.param_groups) - 1


def _options(group: ParamGroup) -> ParamGroup:
    return {name: value for name, value in group.items() if name not in _CONTENT_KEYS}
