"""Built-in and user-defined datasets. `build` loads the dataset that a training configuration selects."""

import os

import torch

from gosgd.trainers.data.base import DATA, CustomData, Data, DataConfig, ImageConfig, split_options
from gosgd.trainers.data.custom.custom_dataset import build_custom, build_worker_shard
from gosgd.trainers.data.images import cifar, digits, image_folder, mnist, mnist_m, svhn
from gosgd.trainers.data.images.image_folder import ImageFolderConfig
from gosgd.trainers.data.map_style_dataset import MapStyleData
from gosgd.trainers.data.preprocessing import Encoding
from gosgd.trainers.data.sampling.partitions import OwnConfig
from gosgd.trainers.data.tables import table_dataset
from gosgd.trainers.data.tables.options import TableConfig
from gosgd.trainers.data.text import text_dataset, token_dataset
from gosgd.utils.errors import UserError

__all__ = ["DATA", "Data", "build"]


def build(
    config: DataConfig | CustomData,
    *,
    device: torch.device | str = "cpu",
    workers: int = 1,
    encoding: Encoding | None = None,
    regression: bool = False,
) -> Data:
    """Load the configured dataset, whose batches will be placed on `device`.

    Args:
        workers: world size, which the user's data function reads if it shards the data (`data.partition.name=own`).
            If $RANK is not set, that function is called as rank 0.
        encoding: class names, categories and normalization statistics saved with a trained model, to be reused. By
            default they are computed from the training set.
        regression: whether the targets are continuous values instead of class labels.

    Raises:
        UserError: files or packages are missing, files are damaged, an option is invalid for the data, or the data does
            not fit the encoding.
    """
    if encoding is not None and encoding.task == "language_model":  # text has no normalization or classes to reuse
        encoding = None
    if encoding is not None and regression != (encoding.preprocessing.target_scale is not None):
        got_task, expected_task = ("regression", "another task") if regression else ("another task", "regression")
        raise UserError(f"task: got {got_task}, but the model was trained for {expected_task}")
    if not isinstance(config, CustomData):
        data = _build_registered(config, encoding, regression)
    elif config.partition == {"name": "own"} and "RANK" not in os.environ:
        data = build_worker_shard(config, 0, workers, encoding, regression)
    else:
        data = build_custom(config, encoding, regression)
    if encoding is not None and (mismatch := encoding.difference(data.encoding())):
        raise UserError(f"{mismatch}, which the model was trained on")
    return data.to(device)


def _build_registered(config: DataConfig, encoding: Encoding | None, regression: bool) -> Data:
    name: str = config.name  # type: ignore[attr-defined]
    if isinstance(split_options(config).partition, OwnConfig):
        raise UserError(
            "got data.partition=own for a built-in data set, expected iid, dirichlet or classes; choose one of these,"
            " or set data.name to a custom function that loads each worker's shard"
        )
    if regression:
        if not isinstance(config, TableConfig):
            raise UserError(
                f"task: got regression for the data {name!r}, which has classes or tokens; expected numeric targets, so"
                " use a table or custom data, or choose another task"
            )
        if config.target_type == "classes":
            raise UserError(
                "data.target_type: got classes, expected numbers for task regression; remove data.target_type"
            )
        config = config.model_copy(update={"target_type": "numbers"})
    if encoding is None:
        dataset = DATA.get(name)(config)
        return dataset if isinstance(dataset, Data) else MapStyleData(dataset, config, None, regression)
    return _build_with_encoding(config, name, encoding)


def _build_with_encoding(config: DataConfig, name: str, encoding: Encoding) -> Data:
    preprocessing = encoding.preprocessing
    table_and_image_flags = isinstance(config, TableConfig), isinstance(config, ImageConfig)
    if table_and_image_flags != (preprocessing.table is not None, preprocessing.images is not None):
        raise UserError(
            f"data.name: got {name}, expected the same kind of data (images, a table or custom data) that the model was"
            " trained on"
        )
    if isinstance(config, TableConfig) and preprocessing.table is not None:
        dataset = table_dataset.split_table(config, preprocessing.table, encoding.class_names, is_resumed=True)
    elif isinstance(config, ImageFolderConfig) and preprocessing.images is not None:
        dataset = image_folder.load_images_for_resume(config, preprocessing.images, encoding.class_names_or_indices())
    else:
        dataset = DATA.get(name)(config)
    data = dataset if isinstance(dataset, Data) else MapStyleData(dataset, config, preprocessing)
    if isinstance(config, TableConfig | ImageFolderConfig) and encoding.samples not in (None, data.train_size()):
        data.warnings = [
            *data.warnings,
            f"the training set has {data.train_size():,} samples instead of {encoding.samples:,}, and keeps the stored"
            " preprocessing; if held-out samples are split off it, the model may have been trained on some of them",
        ]
    return data
