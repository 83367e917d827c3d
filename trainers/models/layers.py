"""Building blocks of the models: hidden layers with normalization and activation, convolution stacks, classifier.

Initial weights are uniform with variance gain² / fan_in, and biases are 0. Deep or normalized models use the gain of
He et al. (2015). The MaxMin activation has the same gain as ReLU, because half of its outputs are 0.

Other models use the smaller gain 1/√3, because He's gain diverges at the learning rate of 0.1 in Blot's thesis, which
they reproduce. It is the default of Torch 7, the thesis' framework, although section 3.4 states N(0, 0.01²) weights.
"""

import math
from collections import OrderedDict
from collections.abc import Sequence

import torch
from torch import Tensor, nn

from gosgd.trainers.models.base import ModelConfig

SHALLOW_INIT_GAIN = math.sqrt(1 / 3)


class MaxMin(nn.Module):
    """Activation that concatenates ReLU(x) and ReLU(−x) over channels, so no input is lost (Blot's thesis, 3.3.2).

    Shape: [N, C, ...] -> [N, 2C, ...], with the ReLU(x) channels first. The gradient at 0 is 0.
    """

    def forward(self, x: Tensor) -> Tensor:
        return torch.cat((torch.relu(x), torch.relu(-x)), dim=1)


ACTIVATIONS: dict[str, tuple[type[nn.Module], float]] = {
    "relu": (nn.ReLU, math.sqrt(2)),
    "maxmin": (MaxMin, math.sqrt(2)),
    "elu": (nn.ELU, 1.2453),  # this initialization gain is 1 / sqrt(E[elu(z)²]) for z ~ N(0, 1)
    "selu": (nn.SELU, 1.0),
}
"""Module class and weight initialization gain for each activation that takes no arguments."""


def activation(config: ModelConfig) -> nn.Module:
    """Activation module of a model; never in place, because regularizers use its input."""
    return nn.LeakyReLU(config.slope) if config.activation == "leaky_relu" else ACTIVATIONS[config.activation][0]()


def group_norm_groups(channels: int) -> int:
    """Return the largest GroupNorm group count up to 32 that divides `channels` into groups of at least 4."""
    return max((n for n in range(1, min(32, channels // 4) + 1) if channels % n == 0), default=1)


def normalization(config: ModelConfig, channels: int, spatial: bool) -> nn.Module | None:
    """Normalization module for [N, C, H, W] if `spatial`, else [N, C]; layer normalization covers C, H and W."""
    match config.normalization:
        case "none":
            return None
        case "batch":
            return nn.BatchNorm2d(channels) if spatial else nn.BatchNorm1d(channels)
        case "layer":
            return nn.GroupNorm(1, channels)
        case "group":
            return nn.GroupNorm(group_norm_groups(channels), channels)


def hidden_init_gain(config: ModelConfig) -> float:
    """Return the weight initialization gain for hidden layers."""
    if not config.deep and config.normalization == "none":
        return SHALLOW_INIT_GAIN
    if config.activation == "leaky_relu":
        return math.sqrt(2 / (1 + config.slope**2))
    return ACTIVATIONS[config.activation][1]


def init_weights(layer: nn.Conv2d | nn.Linear, gain: float) -> None:
    """Initialize the weights uniformly with variance gain² / fan_in, and zero the bias."""
    bound = gain * math.sqrt(3 / layer.weight[0].numel())
    nn.init.uniform_(layer.weight, -bound, bound)
    if layer.bias is not None:
        nn.init.zeros_(layer.bias)


def convolution(config: ModelConfig, inputs: int, outputs: int, kernel: int, stride: int = 1) -> nn.Conv2d:
    """Initialized convolution with padding: [N, inputs, H, W] -> [N, outputs, ⌈H / stride⌉, ⌈W / stride⌉].

    An even kernel has no padding here and needs `even_kernel_padding` before it.
    """
    bias = config.normalization == "none"
    layer = nn.Conv2d(inputs, outputs, kernel, stride, padding=kernel // 2 if kernel % 2 else 0, bias=bias)
    init_weights(layer, hidden_init_gain(config))
    return layer


def even_kernel_padding(kernel: int) -> nn.Module:
    """Return asymmetric "same" padding for an even kernel size, with the extra zeros at the bottom and right."""
    return nn.ZeroPad2d((kernel // 2 - 1, kernel // 2, kernel // 2 - 1, kernel // 2))


def linear(config: ModelConfig, inputs: int, outputs: int) -> nn.Linear:
    layer = nn.Linear(inputs, outputs, bias=config.normalization == "none")
    init_weights(layer, hidden_init_gain(config))
    return layer


def with_norm_and_activation(config: ModelConfig, layer: nn.Conv2d | nn.Linear) -> nn.Sequential:
    """Hidden layer followed by its normalization and activation."""
    stages: OrderedDict[str, nn.Module] = OrderedDict(layer=layer)
    is_conv = isinstance(layer, nn.Conv2d)
    norm = normalization(config, layer.weight.shape[0], is_conv)
    if norm is not None:
        stages["normalization"] = norm
    stages["activation"] = activation(config)
    return nn.Sequential(stages)


def dropout(config: ModelConfig) -> nn.Module:
    """Dropout module; alpha dropout for selu, which preserves mean and variance."""
    return nn.AlphaDropout(config.dropout) if config.activation == "selu" else nn.Dropout(config.dropout)


def pooling(window: int) -> nn.MaxPool2d:
    """Return stride-2 max pooling whose output size is rounded up, so that feature maps never shrink to zero."""
    if window % 2:
        return nn.MaxPool2d(window, stride=2, padding=window // 2)
    return nn.MaxPool2d(window, stride=2, ceil_mode=True)


def downsampled_size(side: int, times: int) -> int:
    """Height or width after `times` poolings or convolutions of stride 2."""
    return -(-side >> times)


def head(config: ModelConfig, features: int, hidden: Sequence[int], classes: int, raw: bool = False) -> nn.Sequential:
    """Build the fully connected hidden layers and the classifier: [N, features] -> logits [N, classes].

    Args:
        raw: whether the features are the model's raw inputs, to which dropout is not applied.
    """
    stages: OrderedDict[str, nn.Module] = OrderedDict()
    in_features = features
    for layer_number, base_channels in enumerate([*hidden, classes], start=1):
        if config.dropout and layer_number >= len(hidden) and not (raw and layer_number == 1):
            stages[f"dropout{layer_number}"] = dropout(config)
        if layer_number <= len(hidden):
            stages[f"hidden{layer_number}"] = with_norm_and_activation(
                config, linear(config, in_features, config.units(base_channels))
            )
            in_features = config.activated(config.units(base_channels))
    stages["classifier"] = classifier = nn.Linear(in_features, classes)
    init_weights(classifier, SHALLOW_INIT_GAIN)
    return nn.Sequential(stages)


def assemble_model(stages: Sequence[nn.Module], classifier: nn.Module) -> nn.Sequential:
    """Model with the submodules `features` (the stages, then flattening) and `head`."""
    modules: OrderedDict[str, nn.Module] = OrderedDict(features=nn.Sequential(*stages, nn.Flatten()), head=classifier)
    return nn.Sequential(modules)


def build_conv_net(
    config: ModelConfig,
    image: tuple[int, int, int],
    stacks: Sequence[Sequence[tuple[int, int]]],
    window: int,
    hidden: Sequence[int],
    classes: int,
    pool_after_last: bool = True,
) -> nn.Sequential:
    """Stacks of convolutions with max pooling after each stack, then `head`: [N, C, H, W] -> logits [N, classes].

    Args:
        image: (C, H, W) of the data.
        stacks: for each stack, the (filters, kernel size) of its convolutions.
        window: size of the pooling window.
        hidden: units of the fully connected layers before the classifier.
        pool_after_last: whether pooling also follows the last stack.
    """
    channels, height, width = image
    num_poolings = len(stacks) if pool_after_last else len(stacks) - 1
    stages: list[nn.Module] = []
    for stack_index, stack in enumerate(stacks):
        for base_channels, kernel in stack:
            if kernel % 2 == 0:
                stages.append(even_kernel_padding(kernel))
            stages.append(
                with_norm_and_activation(config, convolution(config, channels, config.units(base_channels), kernel))
            )
            channels = config.activated(config.units(base_channels))
        if stack_index < num_poolings:
            stages.append(pooling(window))
    num_features = channels * downsampled_size(height, num_poolings) * downsampled_size(width, num_poolings)
    return assemble_model(stages, head(config, num_features, hidden, classes))
