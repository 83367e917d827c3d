"""Collects layer outputs over a dataset. Each spatial position of a convolution counts as a sample."""

from collections.abc import Iterable

import torch
from torch import Tensor, nn

from gosgd.regularizers.layer_selection import Layers, probe, to_channels_first

Batch = tuple[Tensor, Tensor]


def flatten_positions(output: Tensor, positions: int | None = None) -> Tensor:
    """Reshape [N, C, ...] to [N * positions, C], evenly subsampling the spatial positions if there are more."""
    if output.dim() == 2:
        return output
    flat = output.flatten(2)
    if positions is not None and flat.shape[2] > positions:
        flat = flat[:, :, torch.arange(positions, device=flat.device) * flat.shape[2] // positions]
    return flat.mT.flatten(0, 1)


def collect(model: nn.Module, layers: Layers, batches: Iterable[Batch], most: int) -> dict[str, Tensor]:
    """Run the model in eval mode, and return each layer's outputs with one row per sample and spatial position.

    Args:
        most: maximum rows per layer. Spatial positions are subsampled to fit, but every sample keeps at least one.
    """
    layer_outputs: dict[str, list[Tensor]] = {name: [] for name in layers}
    batch_list = list(batches)
    positions = max(1, most // max(1, sum(len(x) for x, _ in batch_list)))
    for x, _ in batch_list:
        for name, calls in probe(model, layers, x).items():
            layer_outputs[name] += [
                flatten_positions(to_channels_first(layers[name], output), positions) for _, output in calls
            ]
    return {name: torch.cat(outputs) for name, outputs in layer_outputs.items()}
