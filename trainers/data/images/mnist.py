"""MNIST and Fashion-MNIST (28x28, 60,000 training and 10,000 test images) from idx files."""

import math
from dataclasses import replace
from pathlib import Path
from typing import Literal

import numpy as np
import numpy.typing as npt
import torch

from gosgd.trainers.data.base import DATA, FilesConfig
from gosgd.trainers.data.files.data_file import DataFile
from gosgd.trainers.data.files.downloads import PublishedDataset, RemoteFile
from gosgd.trainers.data.files.read_errors import damaged_file_error
from gosgd.trainers.data.sampling.samples import RawData, TensorSource
from gosgd.utils.errors import UserError

_FASHION_CLASS_NAMES = (
    "T-shirt/top",
    "Trouser",
    "Pullover",
    "Dress",
    "Coat",
    "Sandal",
    "Shirt",
    "Sneaker",
    "Bag",
    "Ankle boot",
)
_IDX_UINT8_CODE = 8
_FIRST_LABELS = {"mnist": [5, 0, 4, 1, 9, 2, 1, 3, 1, 4], "fashion_mnist": [9, 0, 0, 3, 0, 2, 7, 2, 5, 5]}
"""The first training labels, used to tell MNIST from Fashion-MNIST, whose file names are identical."""


def _idx_files(base_url: str, *md5s: str) -> dict[str, RemoteFile]:
    """Return the four downloads. `md5s` are ordered: training images and labels, then test images and labels."""
    names = [f"{split}-{kind}-ubyte" for split in ("train", "t10k") for kind in ("images-idx3", "labels-idx1")]
    return {name: RemoteFile(f"{base_url}{name}.gz", md5) for name, md5 in zip(names, md5s, strict=True)}


_MNIST_URL = "https://ossci-datasets.s3.amazonaws.com/mnist/"
MNIST = PublishedDataset(
    "mnist",
    ("mnist", "MNIST/raw", "MNIST"),
    _MNIST_URL,
    _idx_files(
        _MNIST_URL,
        "f68b3c2dcbeaaa9fbdd348bbdeb94873",
        "d53e105ee54ea40749a09fcbcd1e9432",
        "9fb629c4189551a2d022fa330f9573f3",
        "ec29112dd5afa0611ce80d1b7f02629c",
    ),
    gzipped=True,
)
FASHION_MNIST = PublishedDataset(
    "fashion_mnist",
    ("fashion-mnist", "fashion_mnist", "FashionMNIST/raw", "FashionMNIST"),
    "https://github.com/zalandoresearch/fashion-mnist",
    _idx_files(
        "http://fashion-mnist.s3-website.eu-central-1.amazonaws.com/",
        "8d4fb7e6c68d591d4c3dfef9ec88bf0d",
        "25c81989df183df01b3e8a0aad5dffbe",
        "bef4ecab320f06d8554ea6380940ec79",
        "bb300cfdad3c16e7a12a480ee83cd310",
    ),
    gzipped=True,
)


class MnistConfig(FilesConfig):
    """Options of MNIST."""

    name: Literal["mnist"] = "mnist"


class FashionMnistConfig(FilesConfig):
    """Options of Fashion-MNIST."""

    name: Literal["fashion_mnist"] = "fashion_mnist"


@DATA.register(MnistConfig)
def mnist(config: MnistConfig) -> RawData:
    return _load_mnist_files(MNIST, config)


@DATA.register(FashionMnistConfig)
def fashion_mnist(config: FashionMnistConfig) -> RawData:
    return replace(_load_mnist_files(FASHION_MNIST, config), class_names=_FASHION_CLASS_NAMES)


def _load_mnist_files(dataset: PublishedDataset, config: FilesConfig) -> RawData:
    paths = list(dataset.locate(config.root, config.download).values())
    train, test = (_read_split(*split) for split in (paths[:2], paths[2:]))
    for name, first_labels in _FIRST_LABELS.items():
        if name != dataset.name and train.labels[: len(first_labels)].tolist() == first_labels:
            raise UserError(
                f"{paths[0].parent}: got the files of {name}, expected {dataset.name}; both use the same file names,"
                " so set data.root to a separate folder for each data set"
            )
    return RawData(train, test, classes=10)


def _read_split(images_path: Path, labels_path: Path) -> TensorSource:
    images, labels = read_idx(images_path, 3), read_idx(labels_path, 1)
    if len(images) != len(labels):
        raise damaged_file_error(
            labels_path, f"has {len(labels)} labels for the {len(images)} images of {images_path.name}"
        )
    if labels.size and labels.max() > 9:
        raise damaged_file_error(labels_path, f"has label {labels.max()}, expected 0 ... 9")
    return TensorSource(torch.tensor(images).unsqueeze(1), torch.tensor(labels).long())


def read_idx(path: Path, ndim: int) -> npt.NDArray[np.uint8]:
    """Read a uint8 array from a possibly compressed IDX file, the binary format of MNIST."""
    with DataFile(path).open() as file:
        data = file.read()
    header_size = 4 + 4 * ndim
    if len(data) < header_size or data[:4] != bytes([0, 0, _IDX_UINT8_CODE, ndim]):
        raise damaged_file_error(
            path, f"starts with {data[:4].hex(' ')!r}, expected '00 00 08 {ndim:02x}' and the sizes"
        )
    shape = np.frombuffer(data, ">u4", ndim, offset=4).tolist()
    if len(data) - header_size != math.prod(shape):
        raise damaged_file_error(
            path, f"has {len(data) - header_size} bytes of data, its header {shape} requires {math.prod(shape)}"
        )
    return np.frombuffer(data, np.uint8, offset=header_size).reshape(shape)
