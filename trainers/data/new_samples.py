"""Preprocesses unlabelled images, table rows and arrays for inference with a trained model."""

import logging
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from gosgd.trainers.data.augmentation import Augment, Crops
from gosgd.trainers.data.files.read_errors import require_pyarrow
from gosgd.trainers.data.images.image_dataset import decode_image
from gosgd.trainers.data.imputation import impute
from gosgd.trainers.data.normalization import image_scaling, standardized, uint8_scaling
from gosgd.trainers.data.preprocessing import Preprocessing, TableLayout
from gosgd.trainers.data.summary_line import pluralize
from gosgd.trainers.data.tables.options import TableConfig
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")


def preprocess_samples(samples: Any, preprocessing: Preprocessing, config: Any) -> Tensor:
    """Convert images, table rows or arrays to a batch of model inputs, preprocessed as during evaluation."""
    sample_list = list(samples) if isinstance(samples, list | tuple) else [samples]
    if not sample_list:
        raise UserError("got no samples in the list to preprocess, expected at least one")
    if preprocessing.table is not None and _has_columns(sample_list[0]):
        raw_batch = _read_rows(samples, config, preprocessing.table)
    elif all(map(_is_image, sample_list)):
        raw_batch = read_images(sample_list, preprocessing)
    else:
        raw_batch = _as_batch(samples, preprocessing)
        if preprocessing.table is not None and (num_missing := int(raw_batch.isnan().sum())):
            _log.warning("imputed %s with the training mean", pluralize(num_missing, "missing value"))
            raw_batch = raw_batch.clone()
    return model_inputs(raw_batch, preprocessing)


def model_inputs(raw: Tensor, preprocessing: Preprocessing) -> Tensor:
    """Impute, crop and normalize a batch of raw samples. Missing values are replaced in place."""
    if preprocessing.table is not None:
        impute(raw, preprocessing.imputed or preprocessing.mean)
    if preprocessing.mean is None:
        return uint8_scaling(raw)(raw)
    if preprocessing.full_scale is None:
        return standardized(raw, preprocessing)
    crops = Crops(tuple(raw.shape[1:]), Augment(crop=preprocessing.crop, padding=preprocessing.padding))
    padded_images = pad(raw, [preprocessing.padding] * 4)
    return image_scaling(preprocessing)(crops.centre(padded_images)).contiguous()


def _has_columns(sample: Any) -> bool:
    return isinstance(sample, str | os.PathLike | Mapping) or hasattr(sample, "columns")


def _is_image(sample: Any) -> bool:
    return isinstance(sample, str | os.PathLike) or hasattr(sample, "getpixel")  # detects PIL images without Pillow


def _read_rows(rows: Any, config: TableConfig, layout: TableLayout) -> Tensor:
    require_pyarrow(layout.path)
    from gosgd.trainers.data.tables.reading import open_features  # lazy, so that other datasets need no pyarrow

    reader = open_features(rows, config, layout)
    features = np.concatenate([block for block, _ in reader.feature_blocks()])
    for warning in reader.file.warnings:
        _log.warning("%s", warning)
    return torch.from_numpy(features)


def read_images(images: list[Any], preprocessing: Preprocessing) -> Tensor:
    """Return the raw pixels [N, C, H, W] of files or Pillow images, in the size and range of the training set."""
    image_format = preprocessing.images
    if image_format is None or preprocessing.full_scale is None:
        raise UserError(
            "got a file or an image, which this run's preprocessing cannot read; expected an array or a tensor in the"
            " format of the samples in the run's data set"
        )
    sources = [Path(image).expanduser() if isinstance(image, str | os.PathLike) else image for image in images]
    pixels = torch.stack([decode_image(image, image_format) for image in sources])
    return (pixels * (preprocessing.full_scale / 255)).round()


def _as_batch(samples: Any, preprocessing: Preprocessing) -> Tensor:
    try:
        raw_batch = samples.detach().cpu() if isinstance(samples, Tensor) else torch.from_numpy(np.array(samples))
    except (TypeError, ValueError) as error:
        raise UserError(
            f"got a {type(samples).__name__} that cannot be converted to a tensor, expected numeric samples that all"
            " have the same shape"
        ) from error
    full_scale = preprocessing.full_scale
    if full_scale is not None and not torch.equal(raw_batch.double(), raw_batch.double().round().clamp(0, full_scale)):
        raise UserError(
            f"got pixels from {raw_batch.min():g} to {raw_batch.max():g}, expected whole numbers from 0 to"
            f" {full_scale:g}; pass the images before any scaling"
        )
    shape = preprocessing.raw_shape
    if not shape:
        return raw_batch
    accepted_shapes = [shape, shape[1:]] if len(shape) == 3 and shape[0] == 1 else [shape]
    if raw_batch.shape not in accepted_shapes and raw_batch.shape[1:] not in accepted_shapes:
        raise UserError(
            f"got an array of shape {list(raw_batch.shape)}, expected one or more samples of shape {list(shape)}"
        )
    return raw_batch.reshape(-1, *shape)
