"""Wide residual networks (Zagoruyko and Komodakis 2016); Blot's thesis uses depth 28 and k = 10."""

from typing import ClassVar, Literal

from pydantic import field_validator
from torch import Tensor, nn

from gosgd.configs.schema_base import Field
from gosgd.trainers.models.base import MODELS, ModelConfig, Normalization, PositiveCount, Shape, image_shape
from gosgd.trainers.models.layers import activation, assemble_model, convolution, dropout, head, normalization
from gosgd.utils.errors import UserError

BASE_CHANNELS = (16, 32, 64)


class WideResNetConfig(ModelConfig):
    """Options of `wide_resnet`.

    Args:
        depth: convolutions along the longest path, 6n + 4 for n blocks in each of the three groups.
        k: widening factor on the 16, 32 and 64 channels of the groups.
    """

    deep: ClassVar[bool] = True

    name: Literal["wide_resnet"] = "wide_resnet"
    normalization: Normalization = "batch"
    depth: int = Field(16, ge=1, le=2000)
    k: PositiveCount = 4

    @field_validator("depth")
    @classmethod
    def _check_depth(cls, depth: int) -> int:
        if depth < 10 or (depth - 4) % 6:
            lower_depth = max(10, depth - (depth - 4) % 6)
            raise UserError(f"got {depth}, expected 6n + 4 with n >= 1, such as {lower_depth} or {lower_depth + 6}")
        return depth


def pre_activation(config: ModelConfig, channels: int) -> nn.Sequential:
    """Normalization and activation before a convolution: [N, channels, ...] -> [N, config.activated(channels), ...]."""
    stages = [normalization(config, channels, spatial=True), activation(config)]
    return nn.Sequential(*[stage for stage in stages if stage is not None])


class Block(nn.Module):
    """Pre-activation residual block, x + conv(act(conv(act(x)))), which downsamples by `stride`.

    Without normalization the last convolution is initialized to 0, because every block would otherwise double the
    variance of the signal.
    """

    def __init__(self, config: ModelConfig, inputs: int, outputs: int, stride: int) -> None:
        super().__init__()
        self.before = pre_activation(config, inputs)
        first_conv = convolution(config, config.activated(inputs), outputs, 3, stride)
        last_conv = convolution(config, config.activated(outputs), outputs, 3)
        if config.normalization == "none":
            nn.init.zeros_(last_conv.weight)
        dropout_layers = [dropout(config)] if config.dropout else []
        self.residual = nn.Sequential(first_conv, pre_activation(config, outputs), *dropout_layers, last_conv)
        self.shortcut: nn.Module | None = None
        if inputs != outputs or stride != 1:
            self.shortcut = convolution(config, config.activated(inputs), outputs, 1, stride)

    def forward(self, x: Tensor) -> Tensor:
        activated = self.before(x)
        residual: Tensor = self.residual(activated)
        return residual + (x if self.shortcut is None else self.shortcut(activated))


@MODELS.register(WideResNetConfig)
def wide_resnet(config: WideResNetConfig, shape: Shape, classes: int) -> nn.Module:
    """A 3×3 convolution, three groups of residual blocks, global average pooling and a classifier."""
    in_channels, _, _ = image_shape(shape, config.name, min_side=3)
    channels = config.units(BASE_CHANNELS[0])
    stages: list[nn.Module] = [convolution(config, in_channels, channels, kernel=3)]
    for group, base_channels in enumerate(BASE_CHANNELS):
        for block in range((config.depth - 4) // 6):
            stride = 2 if group > 0 and block == 0 else 1
            out_channels = config.units(base_channels * config.k)
            stages.append(Block(config, channels, out_channels, stride))
            channels = out_channels
    stages += [pre_activation(config, channels), nn.AdaptiveAvgPool2d(1)]
    classifier = head(config.model_copy(update={"dropout": 0.0}), config.activated(channels), [], classes)
    return assemble_model(stages, classifier)
