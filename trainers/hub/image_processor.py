"""Reads the normalization from a pretrained model's image processor, and writes a processor for a trained model."""

import json
from pathlib import Path
from typing import NamedTuple

import numpy as np

from gosgd.trainers.hub import hub_loading as hub
from gosgd.utils.errors import UserError
from gosgd.utils.installed_packages import install_command

_NORMALIZE_HINT = "set data.normalize='{mean: [...], std: [...]}' to the values used in pretraining"
_PIL_BILINEAR = 2


class ImageInputSpec(NamedTuple):
    """A model's image format: per-channel mean and std for pixels in [0, 1], and the side length in pixels."""

    mean: list[float]
    std: list[float]
    side: int  # height and width in pixels


def infer_image_spec(name: str) -> ImageInputSpec:
    """Measure a model's input normalization and size by passing solid-color images through its image processor.

    Reading the processor's config is unreliable, because each processor class names these options differently.

    Raises:
        UserError: there is no processor, or it does more than scale and shift each channel.
    """
    transformers = hub.require("transformers", "model 'pretrained'")
    try:
        from PIL import Image
    except ImportError as error:
        raise UserError(f"a pretrained image model needs Pillow: {install_command('data')}") from error
    hub.require_timm_if_needed("the model", hub.adapter_base_model(name) or name)
    try:
        processor = hub.load("the model", name, transformers.AutoImageProcessor.from_pretrained, False)
        with hub.wrap_load_errors("the model", name):
            solid_images = [Image.new("RGB", (256, 256), colour) for colour in ("black", "white", "red")]
            pixels = processor(solid_images, return_tensors="pt")["pixel_values"]
    except UserError as error:
        raise UserError(
            f"{name} has no image processor that can be used; if it is an image model, {_NORMALIZE_HINT}"
        ) from error
    black, white, red = pixels[..., pixels.shape[-2] // 2, pixels.shape[-1] // 2].double().numpy()
    std = 1 / (white - black)
    if not np.allclose((red - black) * std, [1, 0, 0], atol=1e-3):
        raise UserError(
            f"the image processor of {name} does not produce RGB input, which the built-in image loading requires; use"
            " a custom dataset that preprocesses the images for this model"
        )
    # Round off float32 error, so that all hosts get identical values.
    return ImageInputSpec((-black * std).round(5).tolist(), std.round(5).tolist(), pixels.shape[-1])


def save_image_processor(images: ImageInputSpec, size: int, folder: Path) -> None:
    """Write a BiT image processor config that resizes the shorter side to `size`, center-crops and normalizes."""
    processor_config = {
        "image_processor_type": "BitImageProcessor",
        "size": {"shortest_edge": size},
        "resample": _PIL_BILINEAR,
        "crop_size": {"height": images.side, "width": images.side},
        "image_mean": images.mean,
        "image_std": images.std,
    }
    (folder / "preprocessor_config.json").write_text(json.dumps(processor_config, indent=2) + "\n")
