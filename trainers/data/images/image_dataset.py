"""A `Dataset` of image files that tolerates a few corrupt files."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from torch import Tensor
from torch.utils.data import Dataset

from gosgd.trainers.data.images.image_files import CropBoxFn, UnreadableImageError, read_image
from gosgd.trainers.data.images.image_listing import PackedPaths
from gosgd.trainers.data.preprocessing import ImageFormat
from gosgd.utils.errors import UserError

if TYPE_CHECKING:
    from PIL.Image import Image

_log = logging.getLogger("gosgd")
PILLOW_NEEDED_BY = "data set 'image_folder'"
_MAX_CORRUPT_IMAGES = 100
"""Number of corrupt images tolerated during training, or 1% of the dataset if that is more."""
_GREY_PIXEL_VALUE = 128


def decode_image(image: Path | Image, form: ImageFormat, part: CropBoxFn | None = None) -> Tensor:
    """Decode an image file or Pillow image to a uint8 tensor [1 or 3, size, size]."""
    mode = "L" if form.grayscale else "RGB"
    pixels = read_image(
        image, mode, PILLOW_NEEDED_BY, form.size, white=form.white, background=form.background, part=part
    )
    return torch.from_numpy(pixels).view(form.size, form.size, -1).permute(2, 0, 1).contiguous()


class ImageFiles(Dataset[tuple[Tensor, int]]):
    """Dataset that decodes an image file on each access, and returns (uint8 image [1 or 3, size, size], label)."""

    def __init__(self, paths: PackedPaths, labels: list[int], form: ImageFormat) -> None:
        self.paths = paths
        self.targets = labels
        self._image_format = form
        self._reported_indices: set[int] = set()

    def __len__(self) -> int:
        return len(self.paths)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        return self.read(index, self._image_format.size), self.targets[index]

    def read(self, index: int, size: int, part: CropBoxFn | None = None) -> Tensor:
        """Decode an image. A corrupt file yields a grey image, because dropping it would shift the sample indices."""
        try:
            return decode_image(Path(self.paths[index]), self._image_format.model_copy(update={"size": size}), part)
        except UnreadableImageError as error:
            if index not in self._reported_indices:
                self._reported_indices.add(index)
                _log.warning("%s; using a grey image instead", error)
            if len(self._reported_indices) > max(_MAX_CORRUPT_IMAGES, len(self) // 100):
                raise UserError(
                    f"{error}; {len(self._reported_indices) - 1:,} other files are unreadable too, which is too many to"
                    " replace with grey images; check data.root"
                ) from error
            return torch.full((self._shape[0], size, size), _GREY_PIXEL_VALUE, dtype=torch.uint8)

    @property
    def _shape(self) -> tuple[int, int, int]:
        return 1 if self._image_format.grayscale else 3, self._image_format.size, self._image_format.size

    def decode_all(self) -> tuple[Tensor, dict[int, str]]:
        """Return (all readable images as uint8 [N, 1 or 3, size, size], {index of a corrupt file: error message})."""
        pixels = torch.empty((len(self), *self._shape), dtype=torch.uint8)
        errors_by_index: dict[int, str] = {}
        for index in range(len(self)):
            try:
                pixels[index - len(errors_by_index)] = self._decode(index)
            except UnreadableImageError as error:
                errors_by_index[index] = str(error)
        return pixels[: len(self) - len(errors_by_index)], errors_by_index

    def find_unreadable(self, sampled_indices: Iterable[int]) -> dict[int, str]:
        """Return {image index: error message} for all zero-byte files and for corrupt files in `sampled_indices`."""
        empty_file_indices = (index for index in range(len(self)) if _is_empty_file(self.paths[index]))
        errors_by_index = {}
        for index in chain(sampled_indices, empty_file_indices):
            try:
                self._decode(index)
            except UnreadableImageError as error:
                errors_by_index[index] = str(error)
        return errors_by_index

    def _decode(self, index: int) -> Tensor:
        return decode_image(Path(self.paths[index]), self._image_format)


def _is_empty_file(path: str) -> bool:
    try:
        return not os.stat(path).st_size  # noqa: PTH116 (Path.stat() would take three times as long)
    except OSError:  # the caller then tries to decode the file, which reports the actual error
        return True
