"""Batches of random resized crops, from image files in their full resolution or from images in memory."""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor
from torch.nn.functional import interpolate

from gosgd.trainers.data.augmentation import Crops, random_box
from gosgd.trainers.data.sampling.samples import Source, TensorSource


def resized_crops(source: Source, crops: Crops, indices: Tensor, moves: Tensor) -> tuple[Tensor, Tensor]:
    """Return images, uint8 [B, *crops.shape], and their classes; see `RandomCrops` for the arguments."""
    assert crops.min_area is not None and source.labels is not None
    images = []
    for index, seed, flip in zip(indices.tolist(), moves[0].tolist(), moves[2].tolist(), strict=True):
        part = partial(random_box, crops.min_area, seed)
        if isinstance(source, TensorSource):
            left, top, right, bottom = part(source.x.shape[3], source.x.shape[2])
            pixels = source.x[index : index + 1, :, top:bottom, left:right].float()
            image = interpolate(pixels, crops.shape[1:], mode="bilinear", antialias=True)[0].round().byte()
        else:
            file = index if source.indices is None else int(source.indices[index])
            image = source.dataset.read(file, crops.shape[-1], part)
        images.append(image.flip(-1) if flip else image)
    return torch.stack(images), source.labels[indices]
