"""The loss that balances the experts of a model of transformers. The model adds it only to a loss of its own."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from gosgd.trainers.data.batch import IGNORED


@dataclass
class RoutedOutputs:
    """Outputs of a mixture of experts.

    Attributes:
        router_loss: multiplied by its weight.
    """

    logits: Tensor
    router_loss: Tensor


def router_weight(model: Any) -> float:
    """Return the weight of the router loss if the model's configuration sets `output_router_logits`, else 0."""
    model = getattr(model, "_orig_mod", model)  # of torch.compile
    if isinstance(model, DistributedDataParallel):
        model = model.module
    config = getattr(model, "config", None)
    config = getattr(config, "text_config", config)
    if not getattr(config, "output_router_logits", False):
        return 0.0
    places = [(model, "router_aux_loss_coef"), (model, "aux_loss_coef"), (config, "router_aux_loss_coef")]
    return next((float(getattr(*place)) for place in places if hasattr(*place)), 0.0)


def forward_with_router_loss(model: nn.Module, inputs: Tensor, targets: Tensor, weight: float) -> Any:
    """Call the model on token ids [N, T]. The padding after the last target does not count as the load of an expert."""
    before_padding = (targets != IGNORED).flip(1).cumsum(1).flip(1) > 0
    outputs = model(inputs, attention_mask=before_padding.long())
    loss = getattr(outputs, "aux_loss", None)  # some routers are balanced without a loss
    return RoutedOutputs(outputs.logits, weight * loss) if isinstance(loss, Tensor) else outputs
