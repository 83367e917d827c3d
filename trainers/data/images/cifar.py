"""Loads CIFAR-10 and CIFAR-100 (3x32x32, 50,000 training and 10,000 test images) from the official pickle files."""

import os
import pickle
import re
import shutil
import tarfile
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Literal

import numpy as np
import numpy.typing as npt
import torch

from gosgd.configs.schema_base import Field
from gosgd.trainers.data.base import DATA, FilesConfig
from gosgd.trainers.data.files.downloads import PublishedDataset, RemoteFile, write_shared
from gosgd.trainers.data.files.read_errors import damaged_file_error
from gosgd.trainers.data.sampling.samples import RawData, TensorSource

_VALUES_PER_IMAGE = 3 * 32 * 32
_CIFAR10_CLASS_NAMES = ("airplane", "automobile", "bird", "cat", "deer", "dog", "frog", "horse", "ship", "truck")
_BASE_URL = "https://www.cs.toronto.edu/~kriz/"


class Cifar10Config(FilesConfig):
    """Options of CIFAR-10."""

    name: Literal["cifar10"] = "cifar10"


class Cifar100Config(FilesConfig):
    """Options of CIFAR-100."""

    name: Literal["cifar100"] = "cifar100"
    labels: Literal["fine", "coarse"] = Field(
        default="fine", description="predict the 100 fine classes or the 20 superclasses"
    )


def unpack(archive: Path, folder: Path) -> None:
    """Extract the files of a tar archive into `folder`, flattening its directory structure."""
    try:
        with tarfile.open(archive, "r:gz") as tar_file:
            for member in tar_file:
                file = tar_file.extractfile(member) if member.isfile() else None
                if file is not None:
                    write_shared(folder / Path(member.name).name, partial(shutil.copyfileobj, file))
    except tarfile.TarError as error:
        raise damaged_file_error(archive, f"cannot be unpacked ({error})") from error


_CIFAR10_ARCHIVE = RemoteFile(f"{_BASE_URL}cifar-10-python.tar.gz", "c58f30108f718f92721af3b95e74349a", unpack)
_CIFAR100_ARCHIVE = RemoteFile(f"{_BASE_URL}cifar-100-python.tar.gz", "eb9058c3a382ffc7106e4002c42a8d85", unpack)
CIFAR10 = PublishedDataset(
    "cifar10",
    ("cifar-10-batches-py", "cifar10", "cifar-10"),
    f"{_BASE_URL}cifar.html",
    dict.fromkeys([*(f"data_batch_{number}" for number in range(1, 6)), "test_batch"], _CIFAR10_ARCHIVE),
)
CIFAR100 = PublishedDataset(
    "cifar100",
    ("cifar-100-python", "cifar100", "cifar-100"),
    f"{_BASE_URL}cifar.html",
    dict.fromkeys(["train", "test"], _CIFAR100_ARCHIVE),
)


@DATA.register(Cifar10Config)
def cifar10(config: Cifar10Config) -> RawData:
    return replace(_load_cifar(CIFAR10, config, "labels", classes=10), class_names=_CIFAR10_CLASS_NAMES)


@DATA.register(Cifar100Config)
def cifar100(config: Cifar100Config) -> RawData:
    """Read CIFAR-100, including the class names if the `meta` file exists."""
    raw = _load_cifar(CIFAR100, config, f"{config.labels}_labels", classes=100 if config.labels == "fine" else 20)
    meta_path = CIFAR100.locate(config.root, False)["train"].with_name("meta")
    names = read_arrays(meta_path).get(f"{config.labels}_label_names", []) if meta_path.is_file() else []
    return replace(raw, class_names=list(map(os.fsdecode, names))) if len(names) == raw.classes else raw


def _load_cifar(dataset: PublishedDataset, config: FilesConfig, label_key: str, classes: int) -> RawData:
    batches = [read_batch(path, label_key, classes) for path in dataset.locate(config.root, config.download).values()]
    images, labels = zip(*batches[:-1], strict=True)
    return RawData(TensorSource(torch.cat(images), torch.cat(labels)), TensorSource(*batches[-1]), classes)


def read_batch(path: Path, label_key: str, classes: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Read images [N, 3, 32, 32] and classes [N] from one batch file."""
    arrays = read_arrays(path)
    data, labels = arrays.get("data"), arrays.get(label_key)
    if (
        not isinstance(data, np.ndarray)
        or data.dtype != np.uint8
        or data.ndim != 2
        or data.shape[1] != _VALUES_PER_IMAGE
    ):
        actual_desc = f"{data.dtype} {list(data.shape)}" if isinstance(data, np.ndarray) else type(data).__name__
        raise damaged_file_error(path, f"has {actual_desc} under 'data', expected uint8 [N, {_VALUES_PER_IMAGE}]")
    if not isinstance(labels, list) or len(labels) != len(data) or not all(type(label) is int for label in labels):
        actual_desc = f"{len(labels)} entries" if isinstance(labels, list) else type(labels).__name__
        raise damaged_file_error(path, f"has {actual_desc} under {label_key!r}, expected {len(data)} integers")
    if labels and not 0 <= min(labels) <= max(labels) < classes:
        raise damaged_file_error(path, f"has labels {min(labels)} ... {max(labels)}, expected 0 ... {classes - 1}")
    return torch.tensor(data).view(-1, 3, 32, 32), torch.tensor(labels, dtype=torch.int64)


def _safe_encode(text: str, encoding: str) -> bytes:
    """Replacement for `_codecs.encode`, which pickles of protocol 2 use for bytes; only allows latin1."""
    if encoding != "latin1":
        raise pickle.UnpicklingError(f"codec {encoding!r} is not allowed")
    return text.encode("latin1")


def _reconstruct(*_: Any) -> npt.NDArray[np.uint8]:
    """Safe replacement for NumPy's `_reconstruct`. The pickled state then sets the dtype, shape and data."""
    return np.empty(0, np.uint8)


def _safe_dtype(code: str, *_: Any) -> np.dtype[Any]:
    """Replacement for `numpy.dtype` that allows only numeric types, as object arrays treat raw bytes as pointers."""
    if not re.fullmatch("[<>|=]?[iuf][1248]", code):
        raise pickle.UnpicklingError(f"type {code!r} is not allowed")
    return np.dtype(code, False, True)


# The only globals that a CIFAR pickle may load. NumPy 1 and 2 define `_reconstruct` in different modules.
_ALLOWED_GLOBALS: dict[tuple[str, str], Any] = {
    ("numpy.core.multiarray", "_reconstruct"): _reconstruct,
    ("numpy._core.multiarray", "_reconstruct"): _reconstruct,
    ("numpy", "ndarray"): None,  # pickles only pass this class to `_reconstruct`, which ignores it
    ("numpy", "dtype"): _safe_dtype,
    ("_codecs", "encode"): _safe_encode,
}


class _ArrayUnpickler(pickle.Unpickler):
    """Unpickler that cannot execute code."""

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) not in _ALLOWED_GLOBALS:
            raise pickle.UnpicklingError(
                f"the file refers to {module}.{name}, but only NumPy arrays and basic types are allowed"
            )
        return _ALLOWED_GLOBALS[module, name]


def read_arrays(path: Path) -> dict[str, Any]:
    """Read a pickled dictionary of arrays and basic types; its keys are converted to text."""
    try:
        with path.open("rb") as file:
            unpickled = _ArrayUnpickler(file, encoding="latin1").load()
    except Exception as error:  # a damaged pickle may raise anything
        raise damaged_file_error(path, f"cannot be unpickled ({str(error) or type(error).__name__})") from error
    if not isinstance(unpickled, dict):
        raise damaged_file_error(path, f"holds a {type(unpickled).__name__}, expected a dictionary")
    return {key.decode("latin1") if isinstance(key, bytes) else str(key): value for key, value in unpickled.items()}
