"""A small AlexNet-style image classifier (Blot's thesis, sections 4.4.1 and 5.4)."""

from typing import Literal

from torch import nn

from gosgd.configs.schema_base import Field
from gosgd.trainers.models.base import MODELS, ModelConfig, PositiveCount, Shape, image_shape
from gosgd.trainers.models.layers import build_conv_net


class AlexNetConfig(ModelConfig):
    """The small AlexNet from section 4.4.1 of Blot's thesis. For that of section 5.4, set `kernel: 5` and `pool: 2`.

    Args:
        filters: channels of each convolution.
        kernel: convolution kernel size.
        pool: max pooling kernel size (stride 2).
        hidden: units of each fully connected layer before the classifier.
    """

    name: Literal["alexnet"] = "alexnet"
    filters: list[PositiveCount] = Field([64, 64, 64], min_length=1)
    kernel: Literal[3, 5] = 3
    pool: Literal[2, 3] = 3
    hidden: list[PositiveCount] = Field([1000])


@MODELS.register(AlexNetConfig)
def alexnet(config: AlexNetConfig, shape: Shape, classes: int) -> nn.Module:
    """By default, three 64-filter convolutions with max pooling, a 1,000-unit hidden layer and a classifier."""
    input_shape = image_shape(shape, config.name, min_side=5)
    conv_stacks = [[(filters, config.kernel)] for filters in config.filters]
    return build_conv_net(config, input_shape, conv_stacks, config.pool, config.hidden, classes)
