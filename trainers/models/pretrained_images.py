"""Loads transformers and timm image classifiers, and adapts their classification head to the dataset."""

from typing import Any

import torch
from torch import nn

from gosgd.trainers.hub import hub_loading as hub
from gosgd.trainers.models.heads import MaxPlusMin
from gosgd.utils.errors import UserError


def load_classifier(key: str, name: str, channels: int, classes: int, dtype: str, trust_remote_code: bool) -> Any:
    """Load a pretrained image classifier, reinitializing its head if the number of classes differs.

    Args:
        key: the config key that specified `name`, for error messages.

    Raises:
        UserError: the model does not support these images, or backbone weights are missing.
    """
    transformers = hub.require("transformers", "model 'pretrained'")
    hub.require_timm_if_needed(key, name)
    config = hub.load(key, name, transformers.AutoConfig.from_pretrained, trust_remote_code)
    has_remote_code = "AutoModelForImageClassification" in (getattr(config, "auto_map", None) or {})
    if not has_remote_code and type(config) not in transformers.MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING:
        raise UserError(
            f"{key}: got {name}, a model of the type {config.model_type}, expected one for images such as ResNet or ViT"
        )
    if (expected := getattr(config, "num_channels", channels)) != channels:
        raise UserError(
            f"got {channels}-channel images, expected {expected} channels for {name}; with data.name=image_folder, set"
            " data.grayscale=true for 1 channel or data.grayscale=false for 3"
        )
    needs_new_head = config.num_labels != classes
    config.num_labels = classes

    def from_pretrained(source: str, **options: Any) -> Any:
        options |= {"ignore_mismatched_sizes": needs_new_head, "output_loading_info": True}
        return transformers.AutoModelForImageClassification.from_pretrained(
            source, config=config, dtype=getattr(torch, dtype), use_kernels=False, **options
        )

    model, loading_info = hub.load(key, name, from_pretrained, trust_remote_code)
    # transformers 5 reports mismatched keys as tuples of the name and the shapes.
    mismatched_keys = [entry if isinstance(entry, str) else entry[0] for entry in loading_info["mismatched_keys"]]
    head_prefixes = tuple(f"{head}." for head in classifier_names(model))
    if missing_keys := sorted(
        weight_name
        for weight_name in [*loading_info["missing_keys"], *mismatched_keys]
        if not weight_name.startswith(head_prefixes)
    ):
        raise UserError(
            f"{key}: {name} lacks {len(missing_keys)} of the weights of {type(model).__name__}, such as"
            f" {missing_keys[0]}, which would be random; only the classifier's weights may be missing"
        )
    return model


def classifier_names(model: Any) -> list[str]:
    """Return the classification head's module names, assuming that the child with the most tensors is the backbone."""
    if hasattr(model, "timm_model"):  # timm heads are nested, and distilled models have two heads
        names = model.timm_model.pretrained_cfg["classifier"]
        return [f"timm_model.{name}" for name in ([names] if isinstance(names, str) else names)]
    tensor_counts = {name: sum(1 for _ in child.parameters()) for name, child in model.named_children()}
    return [name for name, count in tensor_counts.items() if 0 < count < max(tensor_counts.values())]


def install_weldon_head(model: Any) -> None:
    """Replace average pooling by WELDON pooling: classify each position, then add each class's max and min score.

    The weights are halved, so that the sum of the maximum and minimum scores keeps the original logit scale.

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
    # Reuse the Linear's state dict key, `classifier.1`. Loading this model with plain transformers then raises a shape
    # error, instead of silently initializing a random head.
    model.classifier = nn.Sequential(nn.Identity(), convolution, MaxPlusMin())
