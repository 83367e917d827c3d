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

from gosgd.trainers.data.batch import Batch, default_task, map_numbers, targets_of, with_targets
from gosgd.trainers.data.preprocessing import ImageFormat, TableLayout
from gosgd.utils.errors import UserError

Indices = Tensor | slice


def as_batch(found: Any, origin: str, classes: int | None = None) -> Batch:
    """Check the structure of a batch; classes become int64.

    Args:
        origin: name of the data set for error messages.

    Raises:
        UserError: `found` is neither a pair (inputs, targets) nor a dictionary of tensors, or a class is not below
            `classes`.
    """
    if isinstance(found, Mapping) and found and all(isinstance(part, Tensor) for part in found.values()):
        return _with_classes(dict(found), origin, classes)
    parts = list(found) if isinstance(found, list | tuple | Mapping) else [found]
    several = isinstance(parts[0], list | tuple)
    inputs = tuple(parts[0]) if several else (parts[0],)
    if len(parts) != 2 or not all(isinstance(part, Tensor) for part in (*inputs, parts[1])):
        got = ", ".join(type(part).__name__ for part in (found.values() if isinstance(found, Mapping) else parts))
        raise UserError(
            f"{origin}: got batches of ({got}), expected (x, y): a tensor of inputs and a tensor of labels, or else a"
            " dictionary of tensors"
        )
    return _with_classes((inputs if several else inputs[0], parts[1]), origin, classes)


def _with_classes(batch: Batch, origin: str, classes: int | None) -> Batch:
    if default_task(batch) != "classification":
        return batch
    targets = targets_of(batch).long()
    if classes:
        check_classes(targets, classes, origin)
    return with_targets(batch, targets)


def check_classes(y: Tensor, classes: int, origin: str) -> None:
    """Check that all labels `y` [N] are in 0 ... classes - 1.

    Raises:
        UserError: a label is not.
    """
    outside = y[(y < 0) | (y >= classes)]
    if len(outside):
        raise UserError(
            f"{origin}: got class {int(outside.max())}, expected 0 ... {classes - 1}; check the labels and the number"
            " of classes (data.classes for custom data)"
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
        """Device of the samples."""
        return self.x.device

    def subset(self, indices: npt.ArrayLike) -> TensorSource:
        """The samples at `indices`."""
        return TensorSource(*self[torch.as_tensor(indices, device=self.device)])

    def padded(self, pixels: int) -> TensorSource:
        """The images with black pixels added on each side."""
        return TensorSource(pad(self.x, [pixels] * 4), self.labels) if pixels else self

    def to(self, device: torch.device) -> TensorSource:
        """The samples on another device."""
        return TensorSource(self.x.to(device), self.labels.to(device))

    def __getitem__(self, indices: Indices) -> tuple[Tensor, Tensor]:
        if isinstance(indices, slice):
            return self.x[indices], self.labels[indices]
        return self.x.index_select(0, indices), self.labels.index_select(0, indices)  # much faster than x[indices]


@dataclass
class DatasetSource:
    """Samples of a map-style `Dataset`, which are read for each batch.

    Args:
        labels: class of every sample, int64 [N], if known without reading the samples.
        classes: number of classes, for the check of each batch.
        indices: of the samples in the data set, int64 [N]; all samples by default.
        pixels: black pixels added on each side of an image.
        mapping: the class of each of the data set's own labels, if they differ.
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
        """The samples at `indices`."""
        indices = torch.as_tensor(indices)
        labels = None if self.labels is None else self.labels[indices]
        return replace(self, labels=labels, indices=self._indices[indices])

    def padded(self, pixels: int) -> DatasetSource:
        """The images with black pixels added on each side."""
        return replace(self, pixels=pixels)

    def to(self, device: torch.device) -> DatasetSource:
        """Returns the same object, because samples are read on the CPU."""
        return self

    def __getitem__(self, indices: Indices) -> Batch:
        wanted = self._indices[indices].tolist()
        read_all = getattr(self.dataset, "__getitems__", None)
        samples = read_all(wanted) if read_all is not None else [self.dataset[index] for index in wanted]
        origin = type(self.dataset).__name__
        try:
            found = self.collate(samples)
        except (RuntimeError, TypeError) as error:
            raise UserError(
                f"{origin}: samples {wanted[:3]}... cannot be collated into a batch: {str(error)[:200]}"
            ) from error
        batch = as_batch(found, origin, self.classes if self.mapping is None else len(self.mapping))
        if self.mapping is not None:
            labels = targets_of(batch)
            batch = with_targets(batch, self.mapping.to(labels.device)[labels])
        return map_numbers(lambda x: pad(x, [self.pixels] * 4), batch) if self.pixels else batch


Source = TensorSource | DatasetSource


def classes_of(source: Source) -> Tensor | None:
    """Return the class of every sample; None if they are unknown, or if the targets are quantities."""
    return None if source.labels is None or source.labels.is_floating_point() else source.labels


@dataclass
class RawData:
    """Training and test samples before preprocessing.

    Args:
        full_scale: raw value of the brightest pixel.
        summary, warnings, class_names, feature_names: see `Data`.
        images, table: see `Preprocessing`.
        loader_workers: the number that suits the samples, if the configuration has none.
        is_validation: whether `test` is the data set's own validation split, so that none is taken from `train`.
    """

    train: Source
    test: Source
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
