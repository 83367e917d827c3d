"""Registered and custom data sets; `build` prepares them for training."""

from __future__ import annotations

import os

import torch

from gosgd.configs.support.errors import UserError
from gosgd.trainers.data.base import DATA, CustomData, Data, DataConfig, split_options
from gosgd.trainers.data.custom.custom_dataset import build_custom, build_own_shard
from gosgd.trainers.data.images import cifar, digits, image_folder, mnist, mnist_m, svhn
from gosgd.trainers.data.map_style_dataset import MapStyleData
from gosgd.trainers.data.sampling.partitions import OwnConfig
from gosgd.trainers.data.tables import table_dataset
from gosgd.trainers.data.text import text_dataset, token_dataset

__all__ = ["DATA", "Data", "build"]


def build(config: DataConfig | CustomData, *, device: torch.device | str = "cpu", workers: int = 1) -> Data:
    """Load the data set of a configuration; its batches are on `device`.

    Args:
        workers: of the job. With `data.partition.name=own`, a process that is no worker loads the shard of the first.

    Raises:
        UserError: files or packages are missing, files are damaged, or an option is invalid for the data.
    """
    if isinstance(config, CustomData):
        if config.partition == {"name": "own"} and "RANK" not in os.environ:
            return build_own_shard(config, 0, workers).to(device)
        return build_custom(config).to(device)
    if isinstance(split_options(config).partition, OwnConfig):
        raise UserError(
            "got data.partition own for a built-in data set, which is the same in all workers; expected iid, dirichlet"
            " or classes, or a data function of your own"
        )
    name: str = config.name  # type: ignore[attr-defined]
    found = DATA.get(name)(config)
    data = found if isinstance(found, Data) else MapStyleData(found, config)
    return data.to(device)
