"""Preprocessing state that is fitted on the training set and saved with the model, for use on new samples."""

import json
from typing import Literal, Self

from pydantic import ConfigDict, Field

from gosgd.configs.schema_base import Config
from gosgd.trainers.data.summary_line import name_list

FITTED_OPTIONS = ("normalize", "categorical")
"""Data options that have no effect when a run reuses the normalization and categories saved with a trained model."""


class StoredEntry(Config):
    """Base class of records saved in a model's metadata. Unknown fields are ignored for forward compatibility."""

    model_config = ConfigDict(extra="ignore")


class ImageFormat(StoredEntry):
    """Settings for decoding image files. The fields match the `image_folder` options of the same names."""

    size: int
    grayscale: bool = False
    white: float | None = None  # the pixel value of white in images with more than 8 bits
    background: Literal["white", "black"] | None = None


class TableLayout(StoredEntry):
    """Column layout of a tabular training file.

    Attributes:
        names: all column names; None if the file has no header.
        width: total number of columns.
        target, features, empty: column indices; see `Columns`.
        categories: the values of each categorical column.
        currencies: the currency symbol or code of each price column.
        allows_new_categories: whether training rows may contain values that are not in `categories`.
    """

    path: str
    format: str
    names: list[str] | None
    width: int  # number of columns
    target: int  # index of the target column
    features: list[int]  # indices of the feature columns
    empty: list[int]  # indices of unnamed, empty columns
    categories: dict[int, list[str]]
    decimal: Literal["point", "comma"] | None
    currencies: dict[int, str] = Field(default_factory=dict)
    allows_new_categories: bool = False

    def title(self, column: int) -> str:
        """Return the name of a column, or `column N` if it has none."""
        return self.names[column] if self.names and self.names[column] else f"column {column}"


class TargetScale(StoredEntry):
    """Mean and standard deviation of each regression target in the training set.

    Attributes:
        of_one_shard: whether the statistics cover only the local shard and must still be pooled across workers.
    """

    mean: list[float]
    std: list[float]
    of_one_shard: bool = False  # True while mean and std cover only this worker's data, not that of all workers


class Preprocessing(StoredEntry):
    """Parameters that turn a raw sample into a model input by padding, centre cropping and normalization.

    Attributes:
        raw_shape: sample shape before padding and cropping; empty if unknown.
        padding: black pixels added on each side of an image.
        crop: side length of the square crop; None keeps the image size.
        full_scale: maximum raw pixel value; None unless the samples are 8-bit images.
        mean, std: inputs are (raw − mean) / std. Each holds one value per channel or feature, or a single shared
            value. None disables normalization.
        feature_names: feature names of a tabular dataset.
        imputed: the fill value for each feature's missing entries, before normalization.
        images: decoding settings of an image dataset.
        table: column layout of a tabular dataset.
        target_scale: standardization of regression targets; None for other tasks.
    """

    raw_shape: tuple[int, ...] = ()
    padding: int = 0
    crop: int | None = None
    full_scale: float | None = None  # maximum raw pixel value
    mean: list[float] | None = None
    std: list[float] | None = None
    feature_names: tuple[str, ...] = ()
    imputed: list[float] | None = None  # fill value for each feature's missing entries
    images: ImageFormat | None = None
    table: TableLayout | None = None
    target_scale: TargetScale | None = None

    @property
    def normalize(self) -> dict[str, list[float]] | None:
        """The image mean and std, rescaled for pixels in [0, 1] like torchvision's `Normalize`; None for non-images."""
        if self.full_scale is None or self.mean is None or self.std is None or not self.raw_shape:
            return None
        repeats = self.raw_shape[0] // len(self.mean)
        return {
            "mean": [value / self.full_scale for value in self.mean] * repeats,
            "std": [value / self.full_scale for value in self.std] * repeats,
        }


class Encoding(StoredEntry):
    """The input preprocessing and output classes of a model, fitted once at the start of a run.

    Attributes:
        task, classes, class_names, preprocessing: copied from the `Data` attributes of the same names.
        samples: the size of the training set; None if it is unknown.
    """

    task: str | None
    classes: int  # number of classes
    class_names: tuple[str, ...] = ()
    preprocessing: Preprocessing = Preprocessing()
    samples: int | None = None  # number of training samples

    def to_json(self) -> str:
        return json.dumps(self.model_dump())  # pydantic's serializer rejects folder names that are not valid UTF-8

    @classmethod
    def from_json(cls, text: str) -> Self:
        """Read the result of `to_json`, or raise a `ValueError`."""
        return cls.model_validate(json.loads(text), strict=False)

    def class_names_or_indices(self) -> list[str]:
        """Return the class names, or the class indices as strings if the classes are unnamed."""
        return list(self.class_names) or [str(index) for index in range(self.classes)]

    def difference(self, other: Encoding) -> str | None:
        """Describe the first mismatch with the class or feature names of `other`, or return None if they match."""
        for noun, expected, got in (
            ("classes", self.class_names, other.class_names),
            ("features", self.preprocessing.feature_names, other.preprocessing.feature_names),
        ):
            if got and expected and got != expected:
                name_pairs = enumerate(zip(got, expected, strict=False))
                first_mismatch = next(
                    (index for index, (name, expected_name) in name_pairs if name != expected_name),
                    min(len(got), len(expected)) - 1,
                )
                return (
                    f"got the {noun} {name_list(got[first_mismatch:])}, expected {name_list(expected[first_mismatch:])}"
                )
        return None
