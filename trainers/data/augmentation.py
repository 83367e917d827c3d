"""Random crops and flips of training images, and centre crops for evaluation."""

import math
from typing import Any, Self

import numpy as np
import torch
from numpy.lib.stride_tricks import sliding_window_view
from pydantic import model_validator
from torch import Tensor

from gosgd.configs.schema_base import Config, Field
from gosgd.utils.errors import UserError

Box = tuple[int, int, int, int]
"""A crop rectangle in pixels: (left, top, right, bottom)."""

_MAX_ASPECT_RATIO = 4 / 3
_MAX_CROP_ATTEMPTS = 10


class Augment(Config):
    """Options of augmentation; evaluation uses the centre crop of the same size without flips."""

    crop: int | None = Field(
        default=None, ge=1, description="side length of the random square crop; null: the image size"
    )
    padding: int = Field(default=0, ge=0, description="black pixels added on each side before cropping")
    flip: bool = Field(default=False, description="mirror images horizontally with probability 1/2")
    min_area: float | None = Field(
        default=None,
        gt=0,
        le=1,
        description="random resized crops: a part with at least this fraction of the image's area, and an aspect ratio"
        " from 3/4 to 4/3, is resized to the crop; ImageNet's usual value is 0.08",
    )

    @model_validator(mode="after")
    def _check_padding(self) -> Self:
        if self.min_area is not None and self.padding:
            raise UserError(f"min_area cannot be combined with padding {self.padding}; set padding to 0")
        return self


def random_box(min_area: float, seed: int, width: int, height: int) -> Box:
    """Sample the box of a random resized crop (Szegedy et al. 2015), like torchvision's `RandomResizedCrop`."""
    generator = np.random.default_rng(seed)
    for _ in range(_MAX_CROP_ATTEMPTS):
        area = width * height * generator.uniform(min_area, 1)
        aspect_ratio = _MAX_ASPECT_RATIO ** generator.uniform(-1, 1)
        crop_width, crop_height = round(math.sqrt(area * aspect_ratio)), round(math.sqrt(area / aspect_ratio))
        if 0 < crop_width <= width and 0 < crop_height <= height:
            left, top = generator.integers([width - crop_width + 1, height - crop_height + 1]).tolist()
            break
    else:  # fall back to the largest centre crop with an allowed aspect ratio
        crop_width, crop_height = (
            min(width, round(height * _MAX_ASPECT_RATIO)),
            min(height, round(width * _MAX_ASPECT_RATIO)),
        )
        left, top = (width - crop_width) // 2, (height - crop_height) // 2
    return left, top, left + crop_width, top + crop_height


class Crops:
    """Crop and flip settings for images whose unpadded `shape` is (C, H, W).

    Attributes:
        shape: sample shape after cropping.
        positions: number of possible (vertical, horizontal) crop offsets in a padded image.
    """

    def __init__(self, shape: tuple[int, ...], augment: Augment) -> None:
        self.shape, self.flip, self.positions = shape, augment.flip, (1, 1)
        self.min_area = augment.min_area
        if augment == Augment():
            return
        if len(shape) != 3:
            raise UserError(
                f"got samples of shape {shape}, expected images [C, H, W] to crop or flip; drop data.augment"
            )
        channels, *image_size = shape
        padded = [side + 2 * augment.padding for side in image_size]
        height, width = (augment.crop or side for side in image_size)
        if height > padded[0] or width > padded[1]:
            padding_note = f" padded by {augment.padding}" if augment.padding else ""
            raise UserError(
                f"got data.augment.crop {augment.crop}, expected {min(padded)} or less"
                f" for {image_size[0]}x{image_size[1]} images{padding_note}"
            )
        self.shape = (channels, height, width)
        self.positions = (padded[0] - height + 1, padded[1] - width + 1)

    @property
    def random(self) -> bool:  # whether any random augmentation is enabled
        return self.flip or self.positions != (1, 1) or self.min_area is not None

    def draw(self, count: int, generator: np.random.Generator) -> Tensor:
        """Sample a uniform top offset, left offset and flip flag for each of `count` images, as int64 [3, count].

        With `min_area` set, the crop depends on each image's size, so row 0 instead holds RNG seeds for `random_box`.
        """
        offset_counts = self.positions if self.min_area is None else (2**62, 1)
        upper_bounds = (*offset_counts, 2 if self.flip else 1)
        return torch.from_numpy(np.stack([generator.integers(bound, size=count) for bound in upper_bounds]))

    def centre(self, padded_images: Tensor) -> Tensor:
        """The centre crop of padded images [N, C, H, W], as a view."""
        if self.positions == (1, 1):
            return padded_images
        top, left = ((num_offsets - 1) // 2 for num_offsets in self.positions)
        _, height, width = self.shape
        return padded_images[:, :, top : top + height, left : left + width]


class RandomCrops:
    """Random crops of padded images [N, C, H, W].

    On the CPU, cropping and flipping use NumPy, because torch takes twice as long for a batch of 16.
    """

    def __init__(self, crops: Crops, padded: Tensor) -> None:
        _, height, width = crops.shape
        self._flip, self._on_cpu = crops.flip, padded.device.type == "cpu"
        self._windows: Any = (
            sliding_window_view(padded.numpy(), (height, width), axis=(2, 3))
            if self._on_cpu
            else padded.unfold(2, height, 1).unfold(3, width, 1)
        )

    def __call__(self, indices: Tensor, moves: Tensor) -> Tensor:
        """Return the cropped and flipped images as a new tensor of shape [B, *crops.shape].

        Args:
            indices: image indices, int64 [B], on the same device as the images.
            moves: top offset, left offset and flip flag of each image, int64 [3, B], on that device too.
        """
        if not self._on_cpu:
            batch: Tensor = self._windows[indices, :, moves[0], moves[1]]
            return torch.where(moves[2].bool()[:, None, None, None], batch.flip(-1), batch) if self._flip else batch
        top, left, flip = moves.numpy()
        cropped_images = self._windows[indices.numpy(), :, top, left]
        if self._flip:
            flip_indices = np.flatnonzero(flip)
            cropped_images[flip_indices] = cropped_images[flip_indices, ..., ::-1]
        return torch.from_numpy(cropped_images)
