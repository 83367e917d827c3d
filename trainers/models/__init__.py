"""Registered and custom models; each adapts its layers to the shape of the data."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from gosgd.configs.component_registry import Custom
from gosgd.configs.user_components import import_object
from gosgd.trainers.models import alexnet, cnn, elu11, inception, lenet, mlp, vgg16, wide_resnet
from gosgd.trainers.models.base import MODELS, ModelConfig, Shape, check_data
from gosgd.trainers.models.gpt import GptConfig
from gosgd.trainers.models.heads import registered_model
from gosgd.trainers.models.pretrained import PretrainedConfig
from gosgd.utils.errors import UserError, suggestion

__all__ = ["MODELS", "ModelConfig", "Shape", "build", "parameter_count"]
_BISECTIONS = 20


def build(config: ModelConfig | GptConfig | PretrainedConfig | Custom, shape: Shape, classes: int) -> nn.Module:
    """Build a model with initial weights from torch's global generator.

    Args:
        config: options of a registered or custom model. The class or function of a custom model is called with the
            options, and with `shape` and `classes` if its signature has parameters of these names. A model class of
            transformers receives a configuration with the options.
        shape: of one sample, (C, H, W), (features,) or (context length,).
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
        check_data(shape, classes)
        if config.activation == "maxmin" and config.match_parameters:
            config = _matched(config, shape, classes)
        return registered_model(config, shape, classes)
    found = import_object(config.path)
    if isinstance(found, nn.Module):
        raise UserError(
            f"model {config.path!r} is an nn.Module instance, expected its class or a function that returns one"
        )
    if hasattr(found, "config_class"):
        return _transformers_model(found, config.options())
    model = MODELS.create(config, shape=shape, **({"classes": classes} if classes else {}))
    if not isinstance(model, nn.Module):
        raise UserError(f"model {config.path!r} returned a {type(model).__name__}, expected a torch.nn.Module")
    return model


def _transformers_model(kind: Any, options: dict[str, Any]) -> nn.Module:
    """Model with random weights; transformers' configurations accept any option, so unknown ones are refused here."""
    for name in ("pretrained_model_name_or_path", "name_or_path", "_name_or_path", "path"):
        if name in options:
            raise UserError(
                f"{kind.__name__} would ignore the weights in {name} and start from random weights; use"
                f" model={{name: pretrained, path: {options[name]}}} instead"
            )
    known, config = kind.config_class(), kind.config_class(**options)
    for name in options:
        # Some options are stored under another name. Those that a configuration does not know, it stores as they are.
        if not hasattr(known, name) and name in vars(config):
            names = [*known.attribute_map, *known.to_dict()]
            raise UserError(f"{kind.__name__} has no option {name!r}{suggestion(name, names)}")
    model: nn.Module = kind(config)
    return model


def parameter_count(model: nn.Module) -> int:
    """Number of parameters of a model."""
    return sum(parameter.numel() for parameter in model.parameters())


def _matched(config: ModelConfig, shape: Shape, classes: int) -> ModelConfig:
    """`config` with the width whose parameter count is closest to that of the same model with relu (thesis 3.3.4).

    At the published widths the two counts differ by less than 2 %. Models with few channels can differ by more, because
    channels are whole numbers.
    """

    def count(candidate: ModelConfig) -> int:
        with torch.device("meta"):
            return parameter_count(registered_model(candidate, shape, classes))

    def at(width: float) -> ModelConfig:
        return config.model_copy(update={"width": width})

    target = count(config.model_copy(update={"activation": "relu"}))
    low, high = config.width / 4, config.width
    for _ in range(_BISECTIONS):
        middle = (low + high) / 2
        if count(at(middle)) < target:
            low = middle
        else:
            high = middle
    return min(at(low), at(high), key=lambda candidate: abs(count(candidate) - target))
