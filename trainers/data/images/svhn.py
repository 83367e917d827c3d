"""SVHN (street view house numbers, 3x32x32, 73,257 training and 26,032 test images) from its .mat files."""

from pathlib import Path
from typing import Literal

import numpy as np
import torch

from gosgd.trainers.data.base import DATA, FilesConfig
from gosgd.trainers.data.files.downloads import PublishedDataset, RemoteFile
from gosgd.trainers.data.files.read_errors import damaged_file_error
from gosgd.trainers.data.sampling.samples import RawData, TensorSource
from gosgd.utils.errors import UserError
from gosgd.utils.installed_packages import install_command

_BASE_URL = "http://ufldl.stanford.edu/housenumbers/"
SVHN = PublishedDataset(
    "svhn",
    ("svhn", "SVHN"),
    _BASE_URL,
    {
        "train_32x32.mat": RemoteFile(f"{_BASE_URL}train_32x32.mat", "e26dedcc434d2e4c54c9b2d4a06d8373"),
        "test_32x32.mat": RemoteFile(f"{_BASE_URL}test_32x32.mat", "eb5a983be6a315427106f1b164d9cef3"),
    },
)


class SvhnConfig(FilesConfig):
    """Options of SVHN."""

    name: Literal["svhn"] = "svhn"


@DATA.register(SvhnConfig)
def svhn(config: SvhnConfig) -> RawData:
    """Load SVHN's cropped digits. The files label the digit 0 as 10, so label 10 is mapped to class 0."""
    train, test = (_read_mat_file(path) for path in SVHN.locate(config.root, config.download).values())
    return RawData(train, test, classes=10)


def _read_mat_file(path: Path) -> TensorSource:
    try:
        from scipy.io import loadmat
    except ImportError as error:
        raise UserError(f"data set 'svhn' needs SciPy to read .mat files: {install_command('data')}") from error
    try:
        arrays = loadmat(path, variable_names=["X", "y"])
    except Exception as error:  # a damaged file may raise anything
        raise damaged_file_error(
            path, f"cannot be read as a .mat file ({str(error) or type(error).__name__})"
        ) from error
    images, labels = arrays.get("X"), arrays.get("y")
    if images is None or images.dtype != np.uint8 or images.ndim != 4 or images.shape[:3] != (32, 32, 3):
        actual_desc = "nothing" if images is None else f"{images.dtype} {list(images.shape)}"
        raise damaged_file_error(path, f"has {actual_desc} under 'X', expected uint8 [32, 32, 3, N]")
    if labels is None or labels.size != images.shape[3] or not np.isin(labels, range(11)).all():
        raise damaged_file_error(path, f"has no {images.shape[3]} labels of 1 ... 10 under 'y'")
    images_nchw = np.ascontiguousarray(images.transpose(3, 2, 0, 1))
    return TensorSource(torch.from_numpy(images_nchw), torch.from_numpy(labels.ravel().astype(np.int64) % 10))
