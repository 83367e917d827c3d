"""Quasi-hyperbolic momentum (QHM): a weighted average of a momentum update and a plain SGD update."""

from collections.abc import Callable
from typing import Any, Literal

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import ParamsT
from torch.optim.sgd import sgd

from gosgd.configs.schema_base import Field
from gosgd.trainers.optim.fine_tuning_rate import LearningRateOption
from gosgd.trainers.optim.optimizers import OPTIMIZERS, OptimizerConfig, ParamGroup, supports_fused_kernels


class QHM(Optimizer):
    """Quasi-hyperbolic momentum (Ma and Yarats 2018).

    A gradient g (with weight decay) moves the weights w by `lr` · g in total. The fraction 1 − `nu` is applied
    immediately, and the fraction `nu` is spread over roughly the next 1 / (1 − `momentum`) steps:

        m ← momentum · m + (1 − momentum) · g
        w ← w − lr · ((1 − nu) · g + nu · m)

    The defaults suit decentralized training with small batches: 1/16 of each update is applied immediately and the rest
    is averaged over 80 steps, which removes much of the gradient noise. Momentum buffers are never sent to other
    workers. `nu=0` is SGD; `nu=momentum` is Nesterov SGD with the learning rate `lr` · (1 − `momentum`).

    torch's kernels for SGD compute the update in one pass, because it equals Nesterov momentum with dampening.

    Args:
        params: parameters or parameter groups.
        lr: learning rate; may change at any time and then applies to the momentum as well.
        momentum: decay of the moving average m, above 0 and below 1.
        nu: fraction of the moving average in the update, at least 0 and below 1.
        weight_decay: this multiple of the weights is added to the gradient.

    Raises:
        ValueError: an option is out of range.
    """

    def __init__(
        self,
        params: ParamsT,
        lr: float = 0.4,
        momentum: float = 0.9875,
        nu: float = 0.9375,
        weight_decay: float = 0.0,
    ) -> None:
        if not (lr >= 0 and 0 < momentum < 1 and 0 <= nu < 1 and weight_decay >= 0):
            raise ValueError(
                f"got lr={lr}, momentum={momentum}, nu={nu}, weight_decay={weight_decay}, expected lr >= 0,"
                " 0 < momentum < 1, 0 <= nu < 1, weight_decay >= 0"
            )
        super().__init__(params, {"lr": lr, "momentum": momentum, "nu": nu, "weight_decay": weight_decay})
        self.defaults["fused"] = self._step_supports_amp_scaling = supports_fused_kernels(self.param_groups)
        for group in self.param_groups:
            group.setdefault("fused", self.defaults["fused"])

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Update the parameters that have a gradient; returns the result of `closure`, if given."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        for group in self.param_groups:
            momentum, nu = group["momentum"], group["nu"]
            self._rescale_momentum_buffers(group, nu / ((1 - nu) * momentum))
            parameters = [parameter for parameter in group["params"] if parameter.grad is not None]
            sgd(
                parameters,
                [parameter.grad for parameter in parameters],
                [self._momentum_buffer(parameter) for parameter in parameters],
                has_sparse_grad=any(parameter.grad.is_sparse for parameter in parameters),
                fused=group["fused"] or None,  # None lets torch choose its foreach kernels on GPUs
                grad_scale=getattr(self, "grad_scale", None),  # set by GradScaler, as is found_inf
                found_inf=getattr(self, "found_inf", None),
                weight_decay=group["weight_decay"],
                momentum=momentum,
                lr=group["lr"] * (1 - nu),
                dampening=1 - group["scale"] * (1 - momentum),
                nesterov=True,
                maximize=False,
            )
        return loss

    def _rescale_momentum_buffers(self, group: ParamGroup, scale: float) -> None:
        """Keep each buffer equal to `scale` times the gradient's moving average when `nu` or `momentum` changes."""
        old_scale = group.get("scale", scale)
        if old_scale not in (0, scale):
            for parameter in group["params"]:
                self._momentum_buffer(parameter).mul_(scale / old_scale)
        group["scale"] = scale

    def _momentum_buffer(self, parameter: Tensor) -> Tensor:
        state = self.state[parameter]
        if "momentum_buffer" not in state:
            state["momentum_buffer"] = torch.zeros_like(parameter)
        buffer: Tensor = state["momentum_buffer"]
        return buffer


class QhmConfig(OptimizerConfig):
    """SGD with quasi-hyperbolic momentum; see `gosgd.trainers.optim.QHM`.

    Args:
        lr: learning rate; each gradient moves the weights by lr times that gradient in total, whatever the momentum.
        momentum: decay of the moving average of the gradient; 0.9875 averages over 80 steps.
        nu: fraction of the moving average in an update; the rest is the gradient of the step.
    """

    name: Literal["qhm"] = "qhm"
    lr: LearningRateOption = 0.4
    momentum: float = Field(0.9875, gt=0, lt=1)
    nu: float = Field(0.9375, ge=0, lt=1)


@OPTIMIZERS.register(QhmConfig)
def qhm(config: QhmConfig, groups: list[ParamGroup]) -> Optimizer:
    """Quasi-hyperbolic momentum (Ma and Yarats 2018): better than `sgd` for gossip with small batches."""
    return QHM(groups, lr=float(config.lr), momentum=config.momentum, nu=config.nu)
