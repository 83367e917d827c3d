"""Next-token prediction: cross-entropy, perplexity, and bits per byte or token."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel

from gosgd.trainers.data.base import Data
from gosgd.trainers.data.batch import IGNORE_INDEX, Batch, get_targets
from gosgd.trainers.data.text.token_sequences import NextTokenData
from gosgd.trainers.tasks.base import TASKS, Task, TaskConfig, extract_logits
from gosgd.utils.errors import UserError


@dataclass
class MoeOutputs:
    """Outputs of a mixture-of-experts model. `router_loss` is already multiplied by its coefficient.

    transformers models add this load-balancing loss only when they compute the loss themselves.
    """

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


class LanguageModelConfig(TaskConfig):
    """Options of `language_model`."""

    name: Literal["language_model"] = "language_model"


@TASKS.register(LanguageModelConfig)
class LanguageModel(Task):
    """Cross-entropy of logits [N, T, vocabulary] and next tokens [N, T].

    If the batches are dictionaries, the model also receives `labels` and returns its own `loss`, as in transformers.
    """

    def __init__(self, config: LanguageModelConfig, data: Data) -> None:
        self._vocabulary, self._bytes_per_token = data.classes, data.bytes_per_token
        self._may_pad = not isinstance(data, NextTokenData)

    def forward(self, model: nn.Module, batch: Batch) -> Any:
        if isinstance(batch, dict):
            return model(**batch)
        if router_loss_weight := router_loss_coefficient(model):
            return forward_with_router_loss(model, batch[0], batch[1], router_loss_weight)
        return super().forward(model, batch)

    def _cross_entropy(self, outputs: Any, batch: Batch, reduction: str) -> Tensor:
        targets = get_targets(batch)
        expected_shape = f"[{', '.join(map(str, targets.shape))}, {self._vocabulary or 'vocabulary'}]"
        logits = extract_logits(outputs, expected_shape)
        if logits.shape[:-1] != targets.shape or logits.shape[-1] < self._vocabulary:
            raise UserError(
                f"got shape {list(logits.shape)} from the model, expected logits {expected_shape} of the next tokens"
            )
        # Upcast explicitly: 16-bit weights run without autocast, and a 16-bit sum has only three significant digits.
        logits = logits.to(torch.promote_types(logits.dtype, torch.float32))
        return functional.cross_entropy(
            logits.flatten(0, -2), targets.flatten(), ignore_index=IGNORE_INDEX, reduction=reduction
        )

    def loss(self, outputs: Any, batch: Batch) -> Tensor:
        """Return the mean per-token cross-entropy, plus the router loss for mixture-of-experts models."""
        if isinstance(outputs, MoeOutputs):
            return self._cross_entropy(outputs, batch, "mean") + outputs.router_loss
        if not isinstance(batch, dict):
            return self._cross_entropy(outputs, batch, "mean")
        loss = getattr(outputs, "loss", None)
        if not isinstance(loss, Tensor):
            raise UserError(
                f"got a {type(outputs).__name__} without loss from the model, expected an output with a `loss`"
                " attribute as in transformers; return one, or make the dataset return (inputs, next tokens) pairs"
                " instead of dicts"
            )
        return loss

    def test_loss(self, outputs: Any, batch: Batch) -> Tensor:
        """Return the cross-entropy summed over all predicted tokens."""
        if isinstance(batch, dict):
            num_tokens = self.count(batch)
            # The mean loss is NaN if the batch has no target tokens.
            return torch.where(num_tokens > 0, self.loss(outputs, batch) * num_tokens, 0.0)
        return self._cross_entropy(outputs, batch, "sum")

    def count(self, batch: Batch) -> Tensor:
        """Number of predicted tokens."""
        targets = get_targets(batch)
        # transformers models shift the labels internally, so the first label is never predicted.
        return ((targets[:, 1:] if isinstance(batch, dict) else targets) != IGNORE_INDEX).sum()

    def token_mask(self, batch: Batch) -> Tensor | None:
        """For (inputs, targets) batches, mask out the padding after the last target, but keep the prompt tokens."""
        if isinstance(batch, dict) or not self._may_pad:
            return super().token_mask(batch)
        return (get_targets(batch) != IGNORE_INDEX).flip(1).cumsum(1).flip(1) > 0

    def figures(self, means: Mapping[str, float]) -> dict[str, float]:
        """Add perplexity, and bits per byte or per token, to the metrics."""
        loss = means["loss"]
        bits, unit = loss / math.log(2), "token"
        if self._bytes_per_token is not None:
            bits, unit = bits / self._bytes_per_token, "byte"
        perplexity = math.exp(loss) if loss < 700 else math.inf
        return {**means, "perplexity": perplexity, f"bits_per_{unit}": bits}
