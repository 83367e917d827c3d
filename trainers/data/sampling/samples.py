"""Indexed access to samples and their classes, in memory or in a map-style Dataset."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy.typing as npt
import torch
from torch import Tensor
from torch.nn.functional import pad
from torch.utils.data import default_collate

from gosgd.trainers.data.batch import Batch, default_task, get_targets, map_input_tensor, with_targets
from gosgd.trainers.data.preprocessing import ImageFormat, TableLayout
from gosgd.utils.errors import UserError

Indices = Tensor | slice


def as_batch(found: Any, origin: str, classes: int | None = None) -> Batch:
    """Validate the structure of a collated batch, and cast class labels to int64.

    Args:
        origin: name of the data set for error messages.

    Raises:
        UserError: the batch is neither an (inputs, targets) pair nor a dict of tensors, or a label is out of range.
    """
    if isinstance(found, Mapping) and found and all(isinstance(part, Tensor) for part in found.values()):
        return _validate_labels(dict(found), origin, classes)
    parts = list(found) if isinstance(found, list | tuple | Mapping) else [found]
    has_multiple_inputs = isinstance(parts[0], list | tuple)
    inputs = tuple(parts[0]) if has_multiple_inputs else (parts[0],)
    if len(parts) != 2 or not all(isinstance(part, Tensor) for part in (*inputs, parts[1])):
        got = ", ".join(type(part).__name__ for part in (found.values() if isinstance(found, Mapping) else parts))
        raise UserError(
            f"{origin}: got batches of ({got}), expected (x, y): a tensor of inputs and a tensor of labels, or else a"
            " dictionary of tensors"
        )
    return _validate_labels((inputs if has_multiple_inputs else inputs[0], parts[1]), origin, classes)


def _validate_labels(batch: Batch, origin: str, classes: int | None) -> Batch:
    if default_task(batch) != "classification":
        return batch
    targets = get_targets(batch).long()
    if classes:
        check_classes(targets, classes, origin)
    return with_targets(batch, targets)


def check_classes(y: Tensor, classes: int, origin: str) -> None:
    """Raise a `UserError` unless all labels `y` [N] are in 0 ... classes - 1."""
    out_of_range = y[(y < 0) | (y >= classes)]
    if len(out_of_range):
        raise UserError(
            f"{origin}: got class {int(out_of_range.max())}, expected 0 ... {classes - 1}; check the labels and the"
            " number of classes (data.classes for custom data)"
        )


@dataclass
class TensorSource:
    """Samples in memory.

    Args:
        x: [N, C, H, W] or [N, F]; 8-bit images stay uint8 until a batch is scaled.
        labels: class of every sample, int64 [N], or its regression target as a float.
    """

    x: Tensor
    labels: Tensor

    def __len__(self) -> int:
        return len(self.labels)

    @property
    def device(self) -> torch.device:
        return self.x.device

    def subset(self, indices: npt.ArrayLike) -> TensorSource:
        return TensorSource(*self[torch.as_tensor(indices, device=self.device)])

    def padded(self, pixels: int) -> TensorSource:
        return TensorSource(pad(self.x, [pixels] * 4), self.labels) if pixels else self

    def to(self, device: torch.device) -> TensorSource:
        return TensorSource(self.x.to(device), self.labels.to(device))

    def __getitem__(self, indices: Indices) -> tuple[Tensor, Tensor]:
        if isinstance(indices, slice):
            return self.x[indices], self.labels[indices]
        return self.x.index_select(0, indices), self.labels.index_select(0, indices)  # much faster than x[indices]


@dataclass
class DatasetSource:
    """Lazily loads and collates samples from a map-style `Dataset`.

    Args:
        labels: class of every sample, int64 [N], if known without reading the samples.
        classes: number of classes, used to validate the labels of each batch.
        indices: the subset of the dataset to use, int64 [N]; all samples by default.
        pixels: zero padding on each side of an image.
        mapping: lookup table from the dataset's labels to the model's class indices, if they differ.
    """

    dataset: Any
    labels: Tensor | None = None
    collate: Callable[[list[Any]], Any] = default_collate
    worker_init_fn: Callable[[int], None] | None = None
    classes: int | None = None
    indices: Tensor | None = None
    pixels: int = 0
    mapping: Tensor | None = None
    device = torch.device("cpu")

    def __post_init__(self) -> None:
        self._indices = torch.arange(len(self.dataset)) if self.indices is None else self.indices

    def __len__(self) -> int:
        return len(self._indices)

    def subset(self, indices: npt.ArrayLike) -> DatasetSource:
        indices = torch.as_tensor(indices)
        labels = None if self.labels is None else self.labels[indices]
        return replace(self, labels=labels, indices=self._indices[indices])

    def padded(self, pixels: int) -> DatasetSource:
        return replace(self, pixels=pixels)

    def to(self, device: torch.device) -> DatasetSource:
        """Returns the same object, because samples are read on the CPU."""
        return self

    def __getitem__(self, indices: Indices) -> Batch:
        sample_ids = self._indices[indices].tolist()
        getitems = getattr(self.dataset, "__getitems__", None)
        samples = getitems(sample_ids) if getitems is not None else [self.dataset[index] for index in sample_ids]
        origin = type(self.dataset).__name__
        try:
            collated = self.collate(samples)
        except (RuntimeError, TypeError) as error:
            raise UserError(
                f"{origin}: samples {sample_ids[:3]}... cannot be collated into a batch: {str(error)[:200]}"
            ) from error
        batch = as_batch(collated, origin, self.classes if self.mapping is None else len(self.mapping))
        if self.mapping is not None:
            labels = get_targets(batch)
            batch = with_targets(batch, self.mapping.to(labels.device)[labels])
        return map_input_tensor(lambda x: pad(x, [self.pixels] * 4), batch) if self.pixels else batch


SampleSource = TensorSource | DatasetSource


def class_labels(source: SampleSource) -> Tensor | None:
    """Return the class labels, or None if they are unknown or the targets are continuous."""
    return None if source.labels is None or source.labels.is_floating_point() else source.labels


@dataclass
class RawData:
    """Training and test samples before preprocessing.

    Args:
        full_scale: maximum raw pixel value.
        summary, warnings, class_names, feature_names: see `Data`.
        images, table: see `Preprocessing`.
        loader_workers: default number of DataLoader workers, used if the configuration does not set it.
        is_validation: whether `test` is the data set's own validation split, so that none is taken from `train`.
    """

    train: SampleSource
    test: SampleSource
    classes: int
    full_scale: float = 255.0
    summary: str | None = None
    warnings: Sequence[str] = ()
    class_names: Sequence[str] = ()
    feature_names: Sequence[str] = ()
    is_validation: bool = False
    images: ImageFormat | None = None
    table: TableLayout | None = None
    loader_workers: int = 0
