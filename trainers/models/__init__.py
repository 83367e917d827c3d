"""Registered and custom models; each adapts its layers to the shape of the data."""

from typing import Any

import torch
from torch import nn

from gosgd.configs.component_registry import Custom
from gosgd.configs.user_components import import_object
from gosgd.trainers.models import alexnet, cnn, elu11, inception, lenet, mlp, vgg16, wide_resnet
from gosgd.trainers.models.base import MODELS, ModelConfig, Shape, check_shape_and_classes
from gosgd.trainers.models.gpt import GptConfig
from gosgd.trainers.models.heads import build_registered_model
from gosgd.trainers.models.pretrained import PretrainedConfig
from gosgd.utils.errors import UserError, suggestion

__all__ = ["MODELS", "ModelConfig", "Shape", "build", "parameter_count"]
_BISECTION_STEPS = 20


def build(config: ModelConfig | GptConfig | PretrainedConfig | Custom, shape: Shape, classes: int) -> nn.Module:
    """Build a model with initial weights from torch's global generator.

    Args:
        config: options of a registered or custom model. A custom class or function is called with the options, plus
            `shape` and `classes` if it accepts them. A transformers class receives the options in its config object.
        shape: sample shape, (C, H, W), (features,) or (context length,).
        classes: number of classes or tokens, the length of the logits; 0 if unknown.

    Raises:
        UserError: the model does not support the data, or a custom model cannot be imported or called.
    """
    if isinstance(config, PretrainedConfig):
        return MODELS.get(config.name)(config, shape, classes)
    if isinstance(config, GptConfig):
        if not classes:
            raise UserError(
                "data.classes: got null, expected the number of token ids for model 'gpt'; set data.classes to the"
                " vocabulary size"
            )
        return MODELS.get(config.name)(config, shape, classes)
    if isinstance(config, ModelConfig):
        check_shape_and_classes(shape, classes)
        if config.activation == "maxmin" and config.match_parameters:
            config = _match_relu_parameter_count(config, shape, classes)
        return build_registered_model(config, shape, classes)
    factory = import_object(config.path)
    if isinstance(factory, nn.Module):
        raise UserError(
            f"model {config.path!r} is an nn.Module instance, expected its class or a function that returns one"
        )
    if hasattr(factory, "config_class"):
        return _build_transformers_model(factory, config.options())
    model = MODELS.create(config, shape=shape, **({"classes": classes} if classes else {}))
    if not isinstance(model, nn.Module):
        raise UserError(f"model {config.path!r} returned a {type(model).__name__}, expected a torch.nn.Module")
    return model


def _build_transformers_model(model_class: Any, options: dict[str, Any]) -> nn.Module:
    """Build a randomly initialized transformers model, rejecting unknown options that its config would ignore."""
    for name in ("pretrained_model_name_or_path", "name_or_path", "_name_or_path", "path"):
        if name in options:
            raise UserError(
                f"{model_class.__name__} would ignore the weights in {name} and start from random weights; use"
                f" model={{name: pretrained, path: {options[name]}}} instead"
            )
    default_config, config = model_class.config_class(), model_class.config_class(**options)
    for name in options:
        # An option is unknown if the config stored it as a new attribute. Valid aliases map to existing attributes.
        if not hasattr(default_config, name) and name in vars(config):
            valid_names = [*default_config.attribute_map, *default_config.to_dict()]
            raise UserError(f"{model_class.__name__} has no option {name!r}{suggestion(name, valid_names)}")
    model: nn.Module = model_class(config)
    return model


def parameter_count(model: nn.Module) -> int:
    return sum(parameter.numel() for parameter in model.parameters())


def _match_relu_parameter_count(config: ModelConfig, shape: Shape, classes: int) -> ModelConfig:
    """Narrow a MaxMin model until it has as many parameters as its ReLU version (Blot's thesis, 3.3.4).

    The MaxMin activation doubles the channels, which enlarges the next layer. At the published widths the resulting
    counts differ by less than 2 %. Narrow models can differ by more, because channel counts are integers.
    """

    def count_params(candidate: ModelConfig) -> int:
        with torch.device("meta"):
            return parameter_count(build_registered_model(candidate, shape, classes))

    def with_width(width: float) -> ModelConfig:
        return config.model_copy(update={"width": width})

    relu_count = count_params(config.model_copy(update={"activation": "relu"}))
    low, high = config.width / 4, config.width
    for _ in range(_BISECTION_STEPS):
        middle = (low + high) / 2
        if count_params(with_width(middle)) < relu_count:
            low = middle
        else:
            high = middle
    return min(with_width(low), with_width(high), key=lambda candidate: abs(count_params(candidate) - relu_count))
