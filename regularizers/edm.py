"""The EDM regularizer (Gu et al. 2018), which penalizes the covariance between groups of a layer's units."""

from typing import Any, Literal

import torch
from pydantic import Field
from torch import Tensor, nn

from gosgd.regularizers.base import REGULARIZERS, Regularizer, RegularizerConfig
from gosgd.regularizers.layer_selection import Layers, at_least_float32, output_width
from gosgd.utils.errors import UserError


class EdmConfig(RegularizerConfig):
    """Options of `edm`, which decorrelates groups of units.

    Attributes:
        groups: number of groups of consecutive units or channels.
    """

    name: Literal["edm"] = "edm"
    groups: int = Field(default=8, ge=2)


def group_means(activations: Tensor, groups: int) -> Tensor:
    """Split the features into `groups` contiguous chunks, and return each chunk's mean, shape [samples, groups].

    Args:
        activations: [batch, features], or [batch, channels, ...] with each spatial position counted as a sample.

    Raises:
        UserError: there are fewer units than groups.
    """
    if activations.shape[1] < groups:
        raise UserError(
            f"got {groups} groups for {activations.shape[1]} units, expected at most one group per unit; lower `groups`"
        )
    means = [group.mean(1) for group in activations.tensor_split(groups, dim=1)]
    return torch.stack(means, -1).flatten(0, -2)


def edm_loss(means: Tensor) -> Tensor:
    """Return ½ Σ_{i≠j} C_ij², where C is the unbiased covariance matrix of the group means.

    Args:
        means: mean activation of each group of neurons, [samples, groups], with at least two samples.
    """
    centred = means - means.mean(0)
    squared_cov = (centred.mT @ centred / (len(means) - 1)).square()
    return 0.5 * (squared_cov.sum() - squared_cov.diagonal().sum())


@REGULARIZERS.register(EdmConfig)
class Edm(Regularizer):
    """Penalizes the covariance between groups of a layer's neurons. Each spatial position counts as a sample."""

    Options = EdmConfig
    options: EdmConfig
    _is_built_in = True

    @property
    def smallest_batch(self) -> int:
        """A covariance needs two samples."""
        return 2

    def find(self, model: nn.Module) -> Layers:
        """Select the layers to regularize. Unless the user named them, skip layers with fewer neurons than `groups`.

        Raises:
            UserError: every layer has fewer neurons than `groups`.
        """
        layers = super().find(model)
        if self.options.layers is not None:
            return layers
        wide_layers = {
            name: layer for name, layer in layers.items() if (output_width(layer) or 0) >= self.options.groups
        }
        if not wide_layers:
            widths = ", ".join(f"{name} ({output_width(layer)} units)" for name, layer in layers.items())
            raise UserError(
                f"got groups={self.options.groups}, but every layer has fewer units than that: {widths}; lower `groups`"
            )
        return wide_layers

    def observe(self, layer: str, inputs: tuple[Tensor, ...], output: Tensor) -> Tensor:
        """Return the mean activation of each group of units, shape [samples, groups]."""
        if self._token_mask is not None:
            output = self._recorder.padding.select_tokens(output, self._token_mask)
        activations = output.flatten(1, -2).mT if self._has_units_last and output.dim() > 2 else output
        return group_means(at_least_float32(activations), self.options.groups)

    def losses(self, seen: dict[str, list[Any]], targets: Tensor) -> dict[str, Tensor]:
        """Return each layer's covariance penalty. If a layer ran several times, its samples are concatenated.

        Raises:
            UserError: there is only one sample.
        """
        means = {name: torch.cat(calls) for name, calls in seen.items()}
        if name := next((name for name, samples in means.items() if len(samples) < 2), None):
            raise UserError(f"got a batch of 1 sample in layer {name!r}, expected at least 2 to compute a covariance")
        return {name: edm_loss(samples) for name, samples in means.items()}
