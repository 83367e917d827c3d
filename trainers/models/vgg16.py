"""VGG-16 (Simonyan and Zisserman 2015, configuration D) for images of any size."""

from typing import ClassVar, Literal

from torch import nn

from gosgd.configs.schema_base import Field
from gosgd.trainers.models.base import MODELS, ModelConfig, Normalization, PositiveCount, Shape, image_shape
from gosgd.trainers.models.layers import build_conv_net

CONV_STACKS = [[(filters, 3)] * count for filters, count in ((64, 2), (128, 2), (256, 3), (512, 3), (512, 3))]


class Vgg16Config(ModelConfig):
    """VGG-16, with batch normalization by default because its thirteen convolutions hardly learn without it.

    Args:
        hidden: units of each fully connected layer before the classifier; the original model for 224×224 images has
            [4096, 4096].
    """

    deep: ClassVar[bool] = True

    name: Literal["vgg16"] = "vgg16"
    normalization: Normalization = "batch"
    hidden: list[PositiveCount] = Field([512, 512])


@MODELS.register(Vgg16Config)
def vgg16(config: Vgg16Config, shape: Shape, classes: int) -> nn.Module:
    """Thirteen 3×3 convolutions in five stages, each ending in 2×2 max pooling, then fully connected layers."""
    input_shape = image_shape(shape, config.name, min_side=3)
    return build_conv_net(config, input_shape, CONV_STACKS, 2, config.hidden, classes)
