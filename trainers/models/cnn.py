"""A small image classifier with about 200K parameters (Wan et al. 2013; Blot's thesis, sections 2.5 and 3.4.2)."""

from typing import Literal

from torch import nn

from gosgd.configs.schema_base import Field
from gosgd.trainers.models.base import MODELS, ModelConfig, PositiveCount, Shape, image_shape
from gosgd.trainers.models.layers import build_conv_net


class CnnConfig(ModelConfig):
    """Options of `cnn`.

    Args:
        filters: channels of each 5×5 convolution.
        hidden: units of each fully connected layer before the classifier.
    """

    name: Literal["cnn"] = "cnn"
    filters: list[PositiveCount] = Field([32, 32, 64], min_length=1)
    hidden: list[PositiveCount] = Field([104, 104])


@MODELS.register(CnnConfig)
def cnn(config: CnnConfig, shape: Shape, classes: int) -> nn.Module:
    """5×5 convolutions with 3×3 max pooling (stride 2), then fully connected layers; 197,898 parameters by default.

    The architecture is from Blot's thesis, which gives only the filters and a total of 200K parameters for 28×28×3
    images and ten classes. The sizes of the two fully connected layers are chosen to match this total.
    """
    image = image_shape(shape, config.name, min_side=5)
    return build_conv_net(config, image, [[(filters, 5)] for filters in config.filters], 3, config.hidden, classes)
