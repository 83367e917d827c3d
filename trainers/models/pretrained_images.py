"""Image classifiers of transformers and timm: a classifier for the data's classes, and the pooling of WELDON."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from gosgd.trainers.hub import hub_loading as hub
from gosgd.trainers.models.heads import MaxPlusMin
from gosgd.utils.errors import UserError


def load_classifier(key: str, name: str, channels: int, classes: int, dtype: str, trust_remote_code: bool) -> Any:
    """Load a model. Its classifier is kept if it has this number of classes, and is random otherwise.

    Args:
        key: of the configuration, which has the value `name`.

    Raises:
        UserError: it is no model for such images, or weights before the classifier would be random.
    """
    transformers = hub.require("transformers", "model 'pretrained'")
    hub.require_library_of(key, name)
    config = hub.load(key, name, transformers.AutoConfig.from_pretrained, trust_remote_code)
    has_own_code = "AutoModelForImageClassification" in (getattr(config, "auto_map", None) or {})
    if not has_own_code and type(config) not in transformers.MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING:
        raise UserError(
            f"{key}: got {name}, a model of the type {config.model_type}, expected one for images such as ResNet or ViT"
        )
    if (expected := getattr(config, "num_channels", channels)) != channels:
        raise UserError(
            f"got {channels}-channel images, expected {expected} channels for {name}; with data.name=image_folder, set"
            " data.grayscale=true for 1 channel or data.grayscale=false for 3"
        )
    has_other_classes = config.num_labels != classes
    config.num_labels = classes

    def from_pretrained(source: str, **options: Any) -> Any:
        options |= {"ignore_mismatched_sizes": has_other_classes, "output_loading_info": True}
        return transformers.AutoModelForImageClassification.from_pretrained(
            source, config=config, dtype=getattr(torch, dtype), use_kernels=False, **options
        )

    model, report = hub.load(key, name, from_pretrained, trust_remote_code)
    # Version 5 of transformers reports the shapes with each name.
    mismatched = [entry if isinstance(entry, str) else entry[0] for entry in report["mismatched_keys"]]
    heads = tuple(f"{head}." for head in classifier_names(model))
    if random := sorted(one for one in [*report["missing_keys"], *mismatched] if not one.startswith(heads)):
        raise UserError(
            f"{key}: {name} lacks {len(random)} of the weights of {type(model).__name__}, such as {random[0]}, which"
            " would be random; only the classifier's weights may be missing"
        )
    return model


def classifier_names(model: Any) -> list[str]:
    """Return the names of the modules with weights beside the backbone, which has the most tensors."""
    if hasattr(model, "timm_model"):  # its classifier is nested, and a distilled model has two
        names = model.timm_model.pretrained_cfg["classifier"]
        return [f"timm_model.{name}" for name in ([names] if isinstance(names, str) else names)]
    sizes = {name: sum(1 for _ in child.parameters()) for name, child in model.named_children()}
    return [name for name, tensors in sizes.items() if 0 < tensors < max(sizes.values())]


def use_weldon(model: Any) -> None:
    """Apply the linear classifier at each position, and replace average pooling by max+min pooling.

    The weights are halved, so that the sum of two scores has the scale of the logits before.

    Raises:
        UserError: the model does not end with average pooling and a linear layer.
    """
    head = getattr(model, "classifier", None)
    layers = [getattr(model.base_model, "pooler", None), *(head if isinstance(head, nn.Sequential) else [])]
    if list(map(type, layers)) != [nn.AdaptiveAvgPool2d, nn.Flatten, nn.Linear]:
        raise UserError(
            f"model.classifier: got weldon for {type(model).__name__}, expected a model that ends with average pooling"
            " and a linear layer, such as ResNet; use linear"
        )
    linear = model.classifier[1]
    convolution = nn.Conv2d(linear.in_features, linear.out_features, 1, dtype=linear.weight.dtype)
    convolution.load_state_dict({"weight": linear.weight[..., None, None] / 2, "bias": linear.bias / 2})
    model.base_model.pooler = nn.Identity()
    # With the name of the linear layer, `from_pretrained` refuses the saved weights instead of drawing random ones.
    model.classifier = nn.Sequential(nn.Identity(), convolution, MaxPlusMin())
