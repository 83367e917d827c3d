"""A LeNet-style CNN with three convolutions (Blot's thesis, section 3.4.1). It is not the classic LeNet-5."""

from typing import Literal

from pydantic import ValidationInfo, field_validator
from torch import nn

from gosgd.configs.schema_base import Field
from gosgd.trainers.models.base import MODELS, ModelConfig, PositiveCount, Shape, image_shape
from gosgd.trainers.models.layers import build_conv_net
from gosgd.utils.errors import UserError


class LeNetConfig(ModelConfig):
    """The CNN from section 3.4.1 of Blot's thesis. For its MNIST-M CNN, set `kernels: [5, 3, 3]` and `pool: 2`.

    Args:
        filters: channels of each convolution.
        kernels: kernel size of each convolution; must be odd.
        pool: max pooling kernel size (stride 2).
    """

    name: Literal["lenet"] = "lenet"
    filters: list[PositiveCount] = Field([64, 64, 64], min_length=1)
    kernels: list[PositiveCount] = Field([5, 5, 5], validate_default=True)
    pool: Literal[2, 3] = 3

    @field_validator("kernels")
    @classmethod
    def _check_kernel_sizes(cls, kernels: list[int], info: ValidationInfo) -> list[int]:
        filters = info.data.get("filters", kernels)
        if len(kernels) != len(filters):
            raise UserError(
                f"got {len(kernels)} kernels for {len(filters)} filters, expected the lists `kernels` and `filters` to"
                " have the same length"
            )
        if any(kernel % 2 == 0 for kernel in kernels):
            raise UserError(f"got kernels {kernels}, expected odd sizes such as 3 or 5")
        return kernels


@MODELS.register(LeNetConfig)
def lenet(config: LeNetConfig, shape: Shape, classes: int) -> nn.Module:
    """Three convolutions of 64 filters, each with max pooling, then the classifier.

    Unlike the model in Blot's thesis, this has no local contrast normalization; use the `normalization` option instead.
    """
    input_shape = image_shape(shape, config.name, min_side=max(config.kernels))
    conv_stacks = [[convolution] for convolution in zip(config.filters, config.kernels, strict=True)]
    return build_conv_net(config, input_shape, conv_stacks, config.pool, [], classes)
