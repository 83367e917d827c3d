"""Small Inception model of Zhang et al. 2017 (Blot's thesis, sections 4.4.1 and 5.4, after Szegedy et al. 2015)."""

from typing import ClassVar, Literal

import torch
from torch import Tensor, nn

from gosgd.trainers.models.base import MODELS, ModelConfig, Normalization, Shape, image_shape
from gosgd.trainers.models.layers import assemble_model, convolution, head, pooling, with_norm_and_activation

# Each entry is (1×1 filters, 3×3 filters) for a stride-1 block, or (3×3 filters,) for a downsampling block.
BLOCK_FILTERS = (
    *((32, 32), (32, 48), (80,)),
    *((112, 48), (96, 64), (80, 80), (48, 96), (96,)),
    *((176, 160), (176, 160)),
)


class InceptionConfig(ModelConfig):
    """A small Inception network, with batch normalization by default."""

    deep: ClassVar[bool] = True

    name: Literal["inception"] = "inception"
    normalization: Normalization = "batch"


class Parallel(nn.Module):
    """Parallel branches whose outputs are concatenated over channels: [N, C, H, W] -> [N, ΣCᵢ, H', W']."""

    def __init__(self, *branches: nn.Module) -> None:
        super().__init__()
        self.branches = nn.ModuleList(branches)

    def forward(self, x: Tensor) -> Tensor:
        return torch.cat([branch(x) for branch in self.branches], dim=1)


@MODELS.register(InceptionConfig)
def inception(config: InceptionConfig, shape: Shape, classes: int) -> nn.Module:
    """A 3×3 convolution, ten Inception blocks, global average pooling and a classifier."""
    in_channels, _, _ = image_shape(shape, config.name, min_side=3)

    def branch(base_channels: int, kernel: int, stride: int = 1) -> nn.Module:
        return with_norm_and_activation(
            config, convolution(config, channels, config.units(base_channels), kernel, stride)
        )

    channels = in_channels
    stages: list[nn.Module] = [branch(96, kernel=3)]
    channels = config.activated(config.units(96))
    for block in BLOCK_FILTERS:
        if len(block) == 1:
            stages.append(Parallel(branch(block[0], kernel=3, stride=2), pooling(3)))
            channels += config.activated(config.units(block[0]))
        else:
            filters_1x1, filters_3x3 = block
            stages.append(Parallel(branch(filters_1x1, kernel=1), branch(filters_3x3, kernel=3)))
            channels = config.activated(config.units(filters_1x1)) + config.activated(config.units(filters_3x3))
    return assemble_model([*stages, nn.AdaptiveAvgPool2d(1)], head(config, channels, [], classes))
