"""Registered and custom data sets; `build` prepares them for training."""

from __future__ import annotations

import torch

from gosgd.trainers.data.base import DATA, CustomData, Data, DataConfig
from gosgd.trainers.data.custom.custom_dataset import build_custom
from gosgd.trainers.data.images import cifar, digits, image_folder, mnist, mnist_m, svhn
from gosgd.trainers.data.map_style_dataset import MapStyleData
from gosgd.trainers.data.tables import table_dataset
from gosgd.trainers.data.text import text_dataset, token_dataset

__all__ = ["DATA", "Data", "build"]


def build(config: DataConfig | CustomData, *, device: torch.device | str = "cpu") -> Data:
    """Load the data set of a configuration; its batches are on `device`.

    Raises:
        UserError: files or packages are missing, files are damaged, or an option is invalid for the data.
    """
    if isinstance(config, CustomData):
        return build_custom(config).to(device)
    name: str = config.name  # type: ignore[attr-defined]
    found = DATA.get(name)(config)
    data = found if isinstance(found, Data) else MapStyleData(found, config)
    return data.to(device)
