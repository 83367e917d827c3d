"""Handwritten digits from scikit-learn (1x8x8, 1,437 training and 360 test images), without a download."""

import importlib.util
from pathlib import Path
from typing import Any, Literal

import numpy as np
import numpy.typing as npt
import torch

from gosgd.trainers.data.base import DATA, ImageConfig
from gosgd.trainers.data.sampling.samples import RawData, TensorSource
from gosgd.trainers.data.sampling.stratified_split import stratified_split
from gosgd.utils.errors import UserError
from gosgd.utils.installed_packages import install_command

_TEST_SIZE = 360
_MAX_PIXEL_VALUE = 16.0
_FILE = "datasets/data/digits.csv.gz"  # relative to the scikit-learn package


class DigitsConfig(ImageConfig):
    """Options of scikit-learn's handwritten digits data set."""

    name: Literal["digits"] = "digits"


@DATA.register(DigitsConfig)
def digits(config: DigitsConfig) -> RawData:
    """Load scikit-learn's digits dataset, holding out a fixed stratified sample of 360 test images."""
    table = _load_digits_array()
    images, labels = table[:, :-1], table[:, -1]
    all_samples = TensorSource(torch.tensor(images, dtype=torch.uint8).view(-1, 1, 8, 8), torch.tensor(labels).long())
    train, test = stratified_split(labels, _TEST_SIZE)
    return RawData(all_samples.subset(train), all_samples.subset(test), classes=10, full_scale=_MAX_PIXEL_VALUE)


def _load_digits_array() -> npt.NDArray[Any]:
    """Return an array [1797, 65] with the 64 pixel values and the label of each digit.

    Reads scikit-learn's file directly if possible, because the import of scikit-learn takes a second in every worker.
    """
    sklearn_spec = importlib.util.find_spec("sklearn")
    if sklearn_spec is None or sklearn_spec.origin is None:
        raise UserError(f"data set 'digits' needs scikit-learn: {install_command('demo')}")
    csv_path = Path(sklearn_spec.origin).parent / _FILE
    if csv_path.exists():
        return np.loadtxt(csv_path, np.uint8, delimiter=",").astype(np.float64)  # integers parse 5x as fast as floats
    from sklearn.datasets import load_digits

    images, labels = load_digits(return_X_y=True)
    return np.column_stack((images, labels))
