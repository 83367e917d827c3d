"""Eleven-layer network of Clevert et al. (2016, section 4.2), also used by the Variance Constancy Loss paper."""

from typing import ClassVar, Literal

from torch import nn

from gosgd.trainers.models.base import MODELS, Activation, ModelConfig, Shape, image_shape
from gosgd.trainers.models.layers import build_conv_net

CONV_STACKS = (
    ((192, 5),),
    ((192, 1), (240, 3)),
    ((240, 1), (260, 2)),
    ((260, 1), (280, 2)),
    ((280, 1), (300, 2)),
    ((300, 1),),
)
"""(channels, kernel size) of each convolution, grouped into stages with max pooling between them."""


class Elu11Config(ModelConfig):
    """The 11-layer CNN of the Variance Constancy Loss paper."""

    deep: ClassVar[bool] = True

    name: Literal["elu11"] = "elu11"
    activation: Activation = "elu"


@MODELS.register(Elu11Config)
def elu11(config: Elu11Config, shape: Shape, classes: int) -> nn.Module:
    """Ten convolutions in six stacks, with 2×2 max pooling between the stacks, followed by a classifier."""
    input_shape = image_shape(shape, config.name, min_side=5)
    return build_conv_net(config, input_shape, CONV_STACKS, 2, [], classes, pool_after_last=False)
