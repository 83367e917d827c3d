"""A common interface for fetching batches by sample index, from in-memory tensors or from a map-style Dataset."""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy.typing as npt
import torch
from torch import Tensor
from torch.nn.functional import pad
from torch.utils.data import default_collate, get_worker_info

from gosgd.trainers.data.batch import Batch, default_task, get_targets, map_input_tensor, with_targets
from gosgd.trainers.data.preprocessing import ImageFormat, TableLayout
from gosgd.trainers.data.sampling.loader_process import call_in_loader_process, init_worker
from gosgd.trainers.data.summary_line import name_list
from gosgd.utils.errors import UserError

Indices = Tensor | slice
GPU_SAMPLES_PROBLEM = (
    "for samples on a GPU, expected none, because forked processes cannot use CUDA; set data.loader_workers=0, or keep"
    " the samples on the CPU"
)


def as_batch(found: Any, origin: str, classes: int | None = None) -> Batch:
    """Validate the structure of a collated batch, and cast class labels to int64."""
    if isinstance(found, Mapping) and found and all(isinstance(part, Tensor) for part in found.values()):
        return _validate_labels(dict(found), origin, classes)
    parts = list(found) if isinstance(found, list | tuple | Mapping) else [found]
    has_multiple_inputs = isinstance(parts[0], list | tuple)
    inputs = tuple(parts[0]) if has_multiple_inputs else (parts[0],)
    if len(parts) != 2 or not all(isinstance(part, Tensor) for part in (*inputs, parts[1])):
        type_names = ", ".join(
            type(part).__name__ for part in (found.values() if isinstance(found, Mapping) else parts)
        )
        raise UserError(
            f"{origin}: got batches of ({type_names}), expected (x, y): a tensor of inputs and a tensor of labels, or"
            " else a dictionary of tensors"
        )
    return _validate_labels((inputs if has_multiple_inputs else inputs[0], parts[1]), origin, classes)


def _validate_labels(batch: Batch, data_name: str, classes: int | None) -> Batch:
    if default_task(batch) != "classification":
        return batch
    targets = get_targets(batch).long()
    if classes:
        check_classes(targets, classes, data_name)
    return with_targets(batch, targets)


def check_classes(y: Tensor, classes: int, origin: str) -> None:
    """Raise a `UserError` unless all labels `y` [N] are in 0 ... classes - 1."""
    invalid_labels = y[(y < 0) | (y >= classes)]
    if len(invalid_labels):
        raise UserError(
            f"{origin}: got class {int(invalid_labels.max())}, expected 0 ... {classes - 1}; check the labels and the"
            " number of classes (data.classes for custom data)"
        )


def map_labels(labels: Tensor, mapping: Tensor, origin: str) -> Tensor:
    """Translate a dataset's labels to the model's class indices. In `mapping`, -1 marks a label without a name."""
    class_indices = mapping.to(labels.device)[labels]
    unnamed_labels = labels[class_indices < 0]
    if len(unnamed_labels):
        named_labels = [str(label) for label, index in enumerate(mapping.tolist()) if index >= 0]
        raise UserError(
            f"{origin}: got class {int(unnamed_labels[0])}, expected one of {name_list(named_labels)}; remove its"
            " samples, or add it to the Dataset's classes and class_to_idx"
        )
    return class_indices


@dataclass
class TensorSource:
    """Samples and labels that are held in memory as tensors."""

    x: Tensor  # inputs, [N, C, H, W] or [N, F]; 8-bit images stay uint8 until a batch is normalized
    labels: Tensor  # int64 class indices or float regression targets, [N]

    def __len__(self) -> int:
        return len(self.labels)

    @property
    def device(self) -> torch.device:
        return self.x.device

    def subset(self, indices: npt.ArrayLike) -> TensorSource:
        return TensorSource(*self[torch.as_tensor(indices, device=self.device)])

    def padded(self, padding: int) -> TensorSource:
        return TensorSource(pad(self.x, [padding] * 4), self.labels) if padding else self

    def to(self, device: torch.device) -> TensorSource:
        return TensorSource(self.x.to(device), self.labels.to(device))

    def __getitem__(self, indices: Indices) -> tuple[Tensor, Tensor]:
        if isinstance(indices, slice):
            return self.x[indices], self.labels[indices]
        return self.x.index_select(0, indices), self.labels.index_select(0, indices)  # much faster than x[indices]


@dataclass
class DatasetSource:
    """Lazily loads and collates samples from a map-style `Dataset`."""

    dataset: Any
    labels: Tensor | None = None  # class labels, int64 [N], if known without reading the samples
    collate: Callable[[list[Any]], Any] = default_collate
    worker_init_fn: Callable[[int], None] | None = None
    classes: int | None = None  # number of classes, used to validate the labels of each batch
    indices: Tensor | None = None  # the subset of the dataset to use; all samples by default
    padding: int = 0
    mapping: Tensor | None = None  # lookup table from the dataset's labels to the model's class indices
    has_loader_workers: bool = False  # whether DataLoader workers will read a user's dataset; see `read`
    device = torch.device("cpu")

    def __post_init__(self) -> None:
        self._indices = torch.arange(len(self.dataset)) if self.indices is None else self.indices

    def __len__(self) -> int:
        return len(self._indices)

    def subset(self, indices: npt.ArrayLike) -> DatasetSource:
        indices = torch.as_tensor(indices)
        labels = None if self.labels is None else self.labels[indices]
        return replace(self, labels=labels, indices=self._indices[indices])

    def padded(self, padding: int) -> DatasetSource:
        return replace(self, padding=padding)

    def to(self, device: torch.device) -> DatasetSource:
        """Do nothing, because a Dataset's samples are loaded on the CPU and moved batch by batch."""
        return self

    def read(self, function: Callable[[], Any]) -> Any:
        """Return `function()`, which reads samples, without affecting the DataLoader workers that start later.

        Many datasets open their file on first use, so that each DataLoader worker has its own. A file opened in this
        process would be inherited by all of them, and they would move each other's read position.
        """
        if not self.has_loader_workers or get_worker_info() is not None:
            return function()
        try:
            return call_in_loader_process(function, partial(init_worker, self.worker_init_fn, self.dataset))
        except (RuntimeError, UserError) as error:
            if not re.search("CUDA error: initialization|re-initialize CUDA", str(error)):
                raise
            raise UserError(f"got DataLoader workers {GPU_SAMPLES_PROBLEM}") from error

    def collated(self, indices: Indices) -> Any:
        return self.read(partial(self._collated, indices))

    def _collated(self, indices: Indices) -> Any:
        sample_ids = self._indices[indices].tolist()
        getitems = getattr(self.dataset, "__getitems__", None)
        samples = getitems(sample_ids) if getitems is not None else [self.dataset[index] for index in sample_ids]
        data_name = type(self.dataset).__name__
        try:
            return self.collate(samples)
        except (RuntimeError, TypeError) as error:
            raise UserError(
                f"{data_name}: samples {sample_ids[:3]}... cannot be collated into a batch: {str(error)[:200]}"
            ) from error

    def __getitem__(self, indices: Indices) -> Batch:
        data_name = type(self.dataset).__name__
        batch = as_batch(self.collated(indices), data_name, self.classes if self.mapping is None else len(self.mapping))
        if self.mapping is not None:
            batch = with_targets(batch, map_labels(get_targets(batch), self.mapping, data_name))
        return map_input_tensor(lambda x: pad(x, [self.padding] * 4), batch) if self.padding else batch


SampleSource = TensorSource | DatasetSource


def class_labels(source: SampleSource) -> Tensor | None:
    """Return the class labels, or None if they are unknown or the targets are continuous."""
    return None if source.labels is None or source.labels.is_floating_point() else source.labels


@dataclass
class RawData:
    """Training and test samples before preprocessing."""

    train: SampleSource
    test: SampleSource
    classes: int  # number of classes
    full_scale: float = 255.0  # maximum raw pixel value
    summary: str | None = None
    warnings: Sequence[str] = ()
    class_names: Sequence[str] = ()
    feature_names: Sequence[str] = ()
    is_validation: bool = False  # True if `test` holds a validation set, so none needs to be split off `train`
    images: ImageFormat | None = None
    table: TableLayout | None = None
    loader_workers: int = 0  # default number of DataLoader workers, used if the configuration does not set it
