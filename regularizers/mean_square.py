"""Penalty mean(y^2) on pre-activations, a baseline for the other regularizers."""

from typing import Any, Literal

import torch
from torch import Tensor

from gosgd.regularizers.base import REGULARIZERS, Regularizer, RegularizerConfig
from gosgd.regularizers.gradient_injection import loss_with_gradient
from gosgd.regularizers.layer_batching import layer_means
from gosgd.regularizers.layer_selection import at_least_float32
from gosgd.regularizers.padding import broadcastable_mask


class MeanSquareConfig(RegularizerConfig):
    """Options of `mean_square`, an L2 penalty on pre-activations."""

    name: Literal["mean_square"] = "mean_square"


def mean_square_loss(y: Tensor) -> Tensor:
    """Return the mean of the squared pre-activations, computed in at least float32."""
    return at_least_float32(y).square().mean()


@REGULARIZERS.register(MeanSquareConfig)
class MeanSquare(Regularizer):
    """Penalises the mean square of the pre-activations."""

    Options = MeanSquareConfig
    _is_built_in = True

    def observe(self, layer: str, inputs: tuple[Tensor, ...], output: Tensor) -> Any:
        """Return the sum of squares, with a precomputed gradient, and the number of non-padding elements."""
        numel = output.numel()
        scale = self.scale(layer, output, numel) / numel  # the sum is later divided by numel to get the mean
        y, mask = output.detach(), self._token_mask
        if mask is not None:
            y = torch.where(broadcastable_mask(mask, y), y, 0.0)
        sum_of_squares = loss_with_gradient(output, at_least_float32(y).square().sum(), y * (2 * scale), scale=scale)
        return sum_of_squares, numel if mask is None else mask.sum().clamp_min(1) * (numel // mask.numel())

    def losses(self, seen: dict[str, list[Any]], targets: Tensor) -> dict[str, Tensor]:
        return layer_means(seen)
