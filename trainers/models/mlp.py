"""Multi-layer perceptron, three layers by default (Zhang et al. 2017; Blot's thesis, section 4.4.1)."""

import math
from typing import Literal

from torch import nn

from gosgd.configs.schema_base import Field
from gosgd.trainers.models.base import MODELS, ModelConfig, PositiveCount, Shape
from gosgd.trainers.models.layers import assemble_model, head


class MlpConfig(ModelConfig):
    """Options of `mlp`.

    Args:
        hidden: units of each hidden layer, before scaling by `width`.
    """

    name: Literal["mlp"] = "mlp"
    hidden: list[PositiveCount] = Field([512, 512])


@MODELS.register(MlpConfig)
def mlp(config: MlpConfig, shape: Shape, classes: int) -> nn.Module:
    """Fully connected layers on the flattened sample: [N, *shape] -> logits [N, classes]."""
    return assemble_model([], head(config, math.prod(shape), config.hidden, classes, raw=True))
