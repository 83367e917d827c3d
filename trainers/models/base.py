"""The model registry, the options shared by all models, and input shape validation.

A registered model is a function `(config, shape, classes) -> nn.Module`; the module returns logits. To add a model, add
a file with its options and function, and import it in `trainers/models/__init__.py`.
"""

import math
from collections.abc import Callable
from typing import Annotated, Any, ClassVar, Literal

from torch import nn

from gosgd.configs.component_registry import Registry
from gosgd.configs.schema_base import Config, Field
from gosgd.utils.errors import UserError

Shape = tuple[int, ...]
ModelBuilder = Callable[[Any, Shape, int], nn.Module]
Activation = Literal["relu", "maxmin", "elu", "leaky_relu", "selu"]
Normalization = Literal["none", "batch", "layer", "group"]
Classifier = Literal["linear", "factored", "weldon"]
PositiveCount = Annotated[int, Field(ge=1)]

MODELS: Registry[ModelBuilder] = Registry("model")


class ModelConfig(Config):
    """Options of every registered model.

    Args:
        activation: activation function after every hidden layer; `maxmin` doubles the channels and, without
            normalization, needs about half the learning rate of relu.
        slope: slope of leaky_relu for negative inputs.
        normalization: normalization layer between every hidden layer and its activation; normalized layers have no
            bias.
        dropout: dropout probability of the inputs of the last two linear layers (`wide_resnet`: between the two
            convolutions of a block), but not of the data. With `selu` it is alpha dropout.
        width: width multiplier for the channels and units of every hidden layer.
        classifier: `linear`; `factored`, with the weights U diag(s) Vᵀ (for `reve`); or `weldon`, a 1×1 convolution
            with max+min pooling in place of average pooling and all fully connected layers.
        match_parameters: with `maxmin`, reduce the width so that the model has as many parameters as with relu.
    """

    deep: ClassVar[bool] = False
    """Whether the model needs He initialization, because smaller initial weights would make its activations vanish."""
    reads_tokens: ClassVar[bool] = False
    """Whether the inputs are token ids rather than continuous features."""

    name: str
    activation: Activation = "relu"
    slope: float = Field(0.01, ge=0, lt=1)
    normalization: Normalization = "none"
    dropout: float = Field(0.0, ge=0, lt=1)
    width: float = Field(1.0, gt=0)
    classifier: Classifier = "linear"
    match_parameters: bool = True

    def units(self, nominal: int) -> int:
        """Scale a layer's `nominal` channel count by the width multiplier, rounding to at least 1."""
        return max(1, math.floor(nominal * self.width + 0.5))

    def activated(self, channels: int) -> int:
        """Return the channel count after the activation. MaxMin concatenates ReLU(x) and ReLU(−x), which doubles it."""
        return 2 * channels if self.activation == "maxmin" else channels


def check_shape_and_classes(shape: Shape, classes: int) -> None:
    if not shape or any(side < 1 for side in shape):
        raise UserError(f"got samples of shape {tuple(shape)}, expected positive dimensions: (features,) or (C, H, W)")
    if classes < 1:
        raise UserError(f"got {classes} classes, expected at least 2; check that the labels are integer class indices")


def image_shape(shape: Shape, model: str, min_side: int) -> tuple[int, int, int]:
    """Return `shape` as (C, H, W). Raise `UserError` unless it is an image with sides of at least `min_side`."""
    if len(shape) != 3:
        raise UserError(
            f"model {model!r} got samples of shape {tuple(shape)}, expected images (C, H, W); use model 'mlp' for them"
        )
    channels, height, width = shape
    if min(height, width) < min_side:
        raise UserError(
            f"model {model!r} got images of shape {tuple(shape)}, expected sides of at least {min_side};"
            " enlarge the images or use model 'mlp'"
        )
    return channels, height, width
