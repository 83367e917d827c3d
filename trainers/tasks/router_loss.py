"""Mixture-of-experts load-balancing loss, which transformers models add only when they compute the loss themselves."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from gosgd.trainers.data.batch import IGNORE_INDEX


@dataclass
class MoeOutputs:
    """Outputs of a mixture-of-experts model. `router_loss` is already multiplied by its coefficient."""

    logits: Tensor
    router_loss: Tensor


def router_loss_coefficient(model: Any) -> float:
    """Return the weight of the router loss if the model's configuration sets `output_router_logits`, else 0."""
    model = getattr(model, "_orig_mod", model)  # unwrap torch.compile
    if isinstance(model, DistributedDataParallel):
        model = model.module
    config = getattr(model, "config", None)
    config = getattr(config, "text_config", config)
    if not getattr(config, "output_router_logits", False):
        return 0.0
    candidates = [(model, "router_aux_loss_coef"), (model, "aux_loss_coef"), (config, "router_aux_loss_coef")]
    return next((float(getattr(*candidate)) for candidate in candidates if hasattr(*candidate)), 0.0)


def forward_with_router_loss(model: nn.Module, inputs: Tensor, targets: Tensor, weight: float) -> Any:
    """Call the model on token ids [N, T], masking trailing padding so that it does not count toward expert load."""
    token_mask = (targets != IGNORE_INDEX).flip(1).cumsum(1).flip(1) > 0
    outputs = model(inputs, attention_mask=token_mask.long())
    loss = getattr(outputs, "aux_loss", None)  # None for models that balance their experts without an auxiliary loss
    return MoeOutputs(outputs.logits, weight * loss) if isinstance(loss, Tensor) else outputs
