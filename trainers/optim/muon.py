"""One optimizer that applies Muon to the hidden layers' weight matrices and AdamW to all other parameters."""

import math
from collections.abc import Callable, Sequence
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.adamw import adamw

from gosgd.configs.schema_base import Field
from gosgd.gossip.weights.hidden_matrices import HiddenMatrices
from gosgd.gossip.weights.optimizer_hooks import run_eagerly
from gosgd.gossip.weights.orthogonalization import batch_by_shape, iteration_dtype, orthogonalize, split_batch
from gosgd.gossip.weights.sharded_replicas import is_sharded, local_part, shard_like
from gosgd.trainers.optim.muon_groups import MuonGroups, split_muon_group
from gosgd.trainers.optim.optimizers import (
    OPTIMIZERS,
    AdamWConfig,
    ParamGroup,
    parameter_groups,
    supports_fused_kernels,
)
from gosgd.utils.errors import UserError

_ADAMW_RMS = 0.2
"""Typical root mean square of an AdamW update at a learning rate of 1. Muon's updates are scaled to match it."""


class MuonAdamW(Optimizer):
    """Muon (Jordan et al. 2024) for the matrices of a model's hidden layers, and AdamW for its other parameters.

    A matrix W with the gradient G changes as in `torch.optim.Muon` with `adjust_lr_fn="match_rms_adamw"`:

        M ← momentum · M + (1 − momentum) · G
        O ← (1 − momentum) · G + momentum · M, orthogonalized
        W ← (1 − lr · weight_decay) · W − lr · 0.2 · √max(rows, columns) · O

    This update has about the size of AdamW's (Liu et al. 2025), so both parts share `lr` and `weight_decay`.
    Each expert of a stack [experts, rows, columns] is a matrix of its own. AdamW updates the embeddings, the output
    heads, convolutions, LoRA factors, biases and normalization layers. The heads are found in the first forward pass,
    so the first step may move parameters between the groups.

    Args:
        model: the model (call `fully_shard` first if you use FSDP2), or a list of parameter groups in which
            `"muon": True` marks the groups that Muon updates.
        lr: learning rate.
        betas: decays of AdamW's moving averages of the gradient and of its square.
        eps: added to AdamW's denominator.
        weight_decay: decoupled weight decay coefficient.
        decay: parameters with weight decay: `all`, or only `weights`, which have two or more dimensions.
        momentum: decay of Muon's moving average M.
        adamw_lr_factor: learning rate multiplier for the parameters that AdamW updates.
        include: glob patterns of additional parameters or modules whose matrices Muon updates.
        exclude: glob patterns of additional parameters or modules to update with AdamW instead of Muon, such as
            `blocks.0`.

    Raises:
        UserError: an option is out of range, a pattern matches nothing, or no parameter is trained.
    """

    _groups: MuonGroups | None = None

    def __init__(
        self,
        model: nn.Module | Sequence[ParamGroup],
        lr: float = 1e-3,
        *,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        weight_decay: float = 0.01,
        decay: Literal["all", "weights"] = "all",
        momentum: float = 0.95,
        adamw_lr_factor: float = 1.0,
        include: Sequence[str] = (),
        exclude: Sequence[str] = (),
    ) -> None:
        hyperparameters = {"lr": lr, "eps": eps, "weight_decay": weight_decay, "adamw_lr_factor": adamw_lr_factor}
        _check_option_range(math.inf, hyperparameters)
        _check_option_range(1, {"betas[0]": betas[0], "betas[1]": betas[1], "momentum": momentum})
        if decay not in ("all", "weights"):
            raise UserError(f"got decay={decay!r}, expected 'all' or 'weights'")
        if isinstance(model, nn.Module):
            (selection,) = HiddenMatrices.of_models([model], include, exclude)
            groups = split_muon_group([{"params": list(model.parameters())}], selection)
        else:
            selection, groups = None, _checked_groups(model, include or exclude)
        groups = parameter_groups(groups, weight_decay, decay)
        fused = supports_fused_kernels(groups, sharded=True)
        super().__init__(
            groups, {**hyperparameters, "betas": betas, "momentum": momentum, "muon": False, "fused": fused}
        )
        # With this flag, GradScaler lets `step` skip overflowed updates, which avoids a GPU sync.
        self._step_supports_amp_scaling = fused
        if selection is not None:
            self.follow(selection, exclude)

    def follow(self, selection: HiddenMatrices, exclude: Sequence[str]) -> None:
        """Move parameters between Muon and AdamW as forward passes show their roles. Call this before any step."""
        self._groups = MuonGroups(self, selection, exclude)

    def uses_muon(self, parameter: Tensor) -> bool:
        """Return whether one of the model's parameters belongs in a group for Muon, also if it is frozen."""
        return self._groups is not None and self._groups.uses_muon(parameter)

    def match_groups(self, state_dict: dict[str, Any]) -> None:
        """Assign the parameters to Muon and AdamW as in a saved state, so that it can be loaded."""
        if self._groups is not None:
            self._groups.match(self, state_dict)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state, and keep its selection of the parameters that Muon updates."""
        self.match_groups(state_dict)
        super().load_state_dict(state_dict)
        if self._groups is not None:
            self._groups.keep_trained(self)

    def add_param_group(self, param_group: ParamGroup) -> None:
        """Add parameters for AdamW, or for Muon if the group has `"muon": True`."""
        super().add_param_group(param_group)
        new_group = self.param_groups[-1]
        invalid_shapes = [tuple(parameter.shape) for parameter in new_group["params"] if parameter.ndim not in (2, 3)]
        if new_group["muon"] and invalid_shapes:
            self.param_groups.pop()
            raise UserError(
                f"got a parameter of shape {invalid_shapes[0]} in a group for Muon, expected only matrices and stacks"
                " of them"
            )

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Update the parameters that have a gradient; returns the result of `closure`, if given."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        if self._groups is not None and not self._groups.is_final:
            run_eagerly(self._groups.update)(self)
        grad_scale, found_inf = getattr(self, "grad_scale", None), getattr(self, "found_inf", None)  # set by GradScaler
        for group in self.param_groups:
            parameters = [parameter for parameter in group["params"] if parameter.grad is not None]
            if any(parameter.grad.is_sparse for parameter in parameters):
                raise UserError(
                    "got a sparse gradient, expected dense ones for Muon and AdamW; set sparse=False in the model's"
                    " embedding layers"
                )
            update_fn = self._update_with_muon if group["muon"] else self._update_with_adamw
            update_fn(group, parameters, grad_scale, found_inf)
        return loss

    def _update_with_muon(
        self, group: ParamGroup, matrices: list[Tensor], scale: Tensor | None, found_inf: Tensor | None
    ) -> None:
        for batch in batch_by_shape(matrices):
            dtype = iteration_dtype(batch[0].device)
            directions = [
                self._nesterov_direction(matrix, group["momentum"], scale, found_inf).to(dtype) for matrix in batch
            ]
            updates = torch.stack([_full_tensor(direction) for direction in directions])
            for part in split_batch(updates.flatten(0, -3)):
                part.copy_(orthogonalize(part))
            decay_rate = group["lr"] * group["weight_decay"]
            if found_inf is not None:
                is_finite = found_inf.to(updates.device) == 0
                updates = updates * is_finite
                decay_rate = decay_rate * is_finite
            step_size = group["lr"] * _ADAMW_RMS * math.sqrt(max(batch[0].shape[-2:]))
            for matrix, update in zip(batch, updates, strict=True):
                local_part(matrix).mul_(1 - decay_rate).sub_(local_part(shard_like(matrix, update)), alpha=step_size)

    def _nesterov_direction(
        self, matrix: Tensor, momentum: float, scale: Tensor | None, found_inf: Tensor | None
    ) -> Tensor:
        """Update the momentum buffer and return the Nesterov update direction."""
        state = self.state[matrix]
        if not state:
            state["momentum_buffer"] = torch.zeros_like(matrix)
        momentum_buffer: Tensor = state["momentum_buffer"]
        gradient = matrix.grad
        assert gradient is not None
        local_gradient = local_part(gradient)
        if scale is not None:
            local_gradient.div_(scale.to(local_gradient.device))
        if found_inf is not None:  # on overflow, substitute the momentum for the gradient to keep the buffer unchanged
            local_gradient.copy_(
                torch.where(found_inf.to(local_gradient.device) == 0, local_gradient, local_part(momentum_buffer))
            )
        momentum_buffer.lerp_(gradient, 1 - momentum)
        return gradient.lerp(momentum_buffer, momentum)

    def _update_with_adamw(
        self, group: ParamGroup, parameters: list[Any], grad_scale: Tensor | None, found_inf: Tensor | None
    ) -> None:
        states = [self.state[parameter] for parameter in parameters]
        for parameter, state in zip(parameters, states, strict=True):
            if not state:
                state["step"] = torch.zeros(
                    (), dtype=torch.float32, device=parameter.device if group["fused"] else "cpu"
                )
                state["exp_avg"] = torch.zeros_like(parameter)
                state["exp_avg_sq"] = torch.zeros_like(parameter)
        # Use the functional API, because `AdamW.step` would run the global optimizer hooks a second time.
        adamw(
            parameters,
            [parameter.grad for parameter in parameters],
            [state["exp_avg"] for state in states],
            [state["exp_avg_sq"] for state in states],
            [],
            [state["step"] for state in states],
            fused=group["fused"] or None,  # None lets torch choose its foreach kernels on GPUs
            grad_scale=grad_scale,
            found_inf=found_inf,
            has_complex=any(parameter.is_complex() for parameter in parameters),
            amsgrad=False,
            beta1=group["betas"][0],
            beta2=group["betas"][1],
            lr=group["lr"] * group["adamw_lr_factor"],
            weight_decay=group["weight_decay"],
            eps=group["eps"],
            maximize=False,
        )


def _full_tensor(tensor: Any) -> Tensor:
    """Return the unsharded tensor. For a DTensor, this is a collective call."""
    full_tensor: Tensor = tensor.full_tensor() if is_sharded(tensor) else tensor
    return full_tensor


def _check_option_range(limit: float, options: dict[str, float]) -> None:
    for name, value in options.items():
        if not 0 <= value < limit:
            raise UserError(f"got {name}={value}, expected 0 <= {name} < {limit}")


def _checked_groups(given: Sequence[ParamGroup], patterns: Sequence[str]) -> list[ParamGroup]:
    groups = list(given)
    if not all(isinstance(group, dict) for group in groups):
        raise UserError(
            "got parameters, expected the model, so that Muon can find its hidden layers; pass `model` instead of"
            " `model.parameters()`"
        )
    if patterns:
        raise UserError(
            f"{patterns!r} needs parameter names, which parameter groups do not have; pass the model instead"
        )
    return groups


class MuonConfig(AdamWConfig):
    """Muon for the hidden weight matrices and AdamW for all other parameters; see `gosgd.MuonAdamW`.

    `beta1`, `beta2` and `eps` apply to AdamW.

    Args:
        momentum: decay of Muon's moving average of the gradient.
        adamw_lr_factor: learning rate multiplier for the parameters that AdamW updates.
        include: glob patterns of additional parameters or modules whose matrices Muon updates.
        exclude: glob patterns of additional parameters or modules to update with AdamW instead of Muon, such as
            `blocks.0`.
    """

    name: Literal["muon"] = "muon"  # type: ignore[assignment]
    momentum: float = Field(0.95, ge=0, lt=1)
    adamw_lr_factor: float = Field(1.0, ge=0)
    include: list[str] = Field([])
    exclude: list[str] = Field([])

    def split(self, groups: list[ParamGroup], model: nn.Module) -> list[ParamGroup]:
        return split_muon_group(groups, self._selection(model))

    def connect(self, optimizer: Optimizer, model: nn.Module) -> None:
        assert isinstance(optimizer, MuonAdamW)
        optimizer.follow(self._selection(model), self.exclude)

    def role(self, optimizer: Optimizer, parameter: Tensor, saved_group: ParamGroup | None) -> ParamGroup:
        assert isinstance(optimizer, MuonAdamW)
        return {"muon": optimizer.uses_muon(parameter) if saved_group is None else saved_group.get("muon", False)}

    def _selection(self, model: nn.Module) -> HiddenMatrices:
        return HiddenMatrices.of_models([model], self.include, self.exclude, "optimizer.")[0]


@OPTIMIZERS.register(MuonConfig)
def muon(config: MuonConfig, groups: list[ParamGroup]) -> Optimizer:
    """Muon (Jordan et al. 2024) for the matrices of hidden layers, and AdamW for the other parameters."""
    return MuonAdamW(
        groups,
        float(config.lr),
        betas=(config.beta1, config.beta2),
        eps=config.eps,
        weight_decay=config.weight_decay,
        momentum=config.momentum,
        adamw_lr_factor=config.adamw_lr_factor,
    )
