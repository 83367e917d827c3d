"""Alternative classification heads: an SVD-factored linear layer, and WELDON (max+min spatial pooling)."""

from collections import OrderedDict

import torch
from torch import Tensor, nn

from gosgd.regularizers.layer_selection import eval_mode
from gosgd.regularizers.reve import max_plus_min
from gosgd.regularizers.row_space import FactoredLinear
from gosgd.trainers.models.base import MODELS, ModelConfig, Shape
from gosgd.trainers.models.layers import SHALLOW_INIT_GAIN, init_weights
from gosgd.utils.errors import UserError


class MaxPlusMin(nn.Module):
    """Sum of the largest and the smallest score of each class over all positions (WELDON; Blot's thesis, 5.4.3).

    Shape: [N, C, H, W] -> [N, C].
    """

    def forward(self, scores: Tensor) -> Tensor:
        return max_plus_min(scores.flatten(2).mT)


def build_registered_model(config: ModelConfig, shape: Shape, classes: int) -> nn.Module:
    """Build a registered model with the classification head selected by `config.classifier`."""
    model = MODELS.get(config.name)(config, shape, classes)
    if config.classifier == "factored":
        head = model.get_submodule("head")
        linear = head.get_submodule("classifier")
        assert isinstance(linear, nn.Linear), linear
        head.add_module("classifier", FactoredLinear(linear))
    elif config.classifier == "weldon":
        return _with_weldon_head(config, model, shape, classes)
    return model


def _with_weldon_head(config: ModelConfig, model: nn.Module, shape: Shape, classes: int) -> nn.Module:
    """Replace average pooling and fully connected layers by a 1×1 convolution and max+min pooling."""
    features = model.get_submodule("features")
    spatial_stages = [
        stage for stage in features.children() if not isinstance(stage, (nn.Flatten, nn.AdaptiveAvgPool2d))
    ]
    if not spatial_stages:
        raise UserError(
            f"got model.classifier weldon for model {config.name!r}, expected a model with feature maps, such as"
            " wide_resnet; use linear"
        )
    backbone = nn.Sequential(*spatial_stages)
    device = next(backbone.parameters()).device
    with eval_mode(backbone):
        channels = backbone(torch.zeros(1, *shape, device=device)).shape[1]
    convolution = nn.Conv2d(channels, classes, 1)
    init_weights(convolution, SHALLOW_INIT_GAIN)
    head = nn.Sequential(OrderedDict(classifier=convolution, pooling=MaxPlusMin()))
    return nn.Sequential(OrderedDict(features=backbone, head=head))
