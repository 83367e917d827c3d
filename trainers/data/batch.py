"""Helpers to access, transform and move batches, which are (inputs, targets) pairs or dictionaries."""

from __future__ import annotations

import multiprocessing
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

Batch = Any
"""Pair (inputs, targets), whose inputs are a tensor or a tuple of tensors; or a dictionary of tensors.

Dimension 0 of every tensor is the batch dimension.
"""

IGNORE_INDEX = -100
"""Target value that the loss and the metrics ignore, like `ignore_index` in torch's cross-entropy."""


def get_inputs(batch: Batch) -> Any:
    """Return the model inputs: a tensor, a tuple of tensors, or a dictionary without the labels."""
    if isinstance(batch, dict):
        label_key = _label_key(batch)
        return {name: tensor for name, tensor in batch.items() if name != label_key}
    return batch[0]


def get_targets(batch: Batch) -> Tensor:
    """Return the targets. A dictionary batch holds them under `labels` or `label`, or else in its last entry."""
    targets: Tensor = batch[_label_key(batch)] if isinstance(batch, dict) else batch[1]
    return targets


def with_targets(batch: Batch, targets: Tensor) -> Batch:
    return batch | {_label_key(batch): targets} if isinstance(batch, dict) else (batch[0], targets)


def _label_key(batch: dict[str, Tensor]) -> str:
    return next((name for name in ("labels", "label") if name in batch), next(reversed(batch)))


def default_task(batch: Batch) -> str | None:
    """Infer from the targets whether the task is classification or language modelling; None if it is neither."""
    targets = get_targets(batch)
    if targets.is_floating_point() or targets.is_complex():
        return None
    if targets.dim() == 1:
        return "classification"
    inputs = batch.get("input_ids") if isinstance(batch, dict) else batch[0]
    has_token_inputs = isinstance(inputs, Tensor) and inputs.dtype == torch.long and inputs.shape == targets.shape
    return "language_model" if has_token_inputs else None


def has_token_ids(batch: Batch) -> bool:
    """Return whether any input tensor is int64, which suggests token ids."""
    inputs = get_inputs(batch)
    input_tensors = inputs.values() if isinstance(inputs, dict) else inputs if isinstance(inputs, tuple) else [inputs]
    return any(tensor.dtype == torch.long for tensor in input_tensors)


def map_input_tensor(function: Callable[[Tensor], Tensor], batch: Batch) -> Batch:
    """Apply `function` to the input tensor. Language-model, multi-input and dictionary batches are left unchanged."""
    if isinstance(batch, dict) or not isinstance(batch[0], Tensor) or default_task(batch) == "language_model":
        return batch
    return function(batch[0]), batch[1]


def input_shape(batch: Batch) -> tuple[int, ...]:
    """Return the input shape without the batch dimension, or () for multi-input and dictionary batches."""
    return () if isinstance(batch, dict) or not isinstance(batch[0], Tensor) else tuple(batch[0].shape[1:])


def supports_pinned_memory(device: torch.device) -> bool:
    """Return whether `device` supports asynchronous copies from pinned memory."""
    return device.type in ("cuda", "xpu")


def loader_start_method(processes: int) -> str | None:
    """Return `fork` as the start method of DataLoader workers, unless the user has chosen another method.

    Forked workers share in-memory samples. With the default since Python 3.14, torch would copy them to /dev/shm.
    """
    # The platform default (listed first) may not be the user's choice: creating any multiprocessing lock selects it.
    default_methods = (None, multiprocessing.get_all_start_methods()[0])
    return "fork" if processes and multiprocessing.get_start_method(allow_none=True) in default_methods else None


def to_device(batch: Batch, device: torch.device) -> Batch:
    non_blocking = device.type != "cpu"  # a non-blocking GPU-to-CPU copy could be read before it has finished
    return map_tensors(lambda tensor: tensor.to(device, non_blocking=non_blocking), batch)


def is_on_cpu(batch: Batch) -> bool:
    """Whether all tensors of a batch are in host memory, so that they can be pinned."""
    if isinstance(batch, Tensor):
        return batch.is_cpu
    return all(map(is_on_cpu, batch.values() if isinstance(batch, dict) else batch))


def map_tensors(function: Callable[[Tensor], Tensor], value: Any) -> Any:
    if isinstance(value, dict):
        return {name: map_tensors(function, item) for name, item in value.items()}
    return tuple(map_tensors(function, item) for item in value) if isinstance(value, tuple) else function(value)


def batch_chunk(batch: Batch, index: int, count: int) -> Batch:
    """Split a batch into `count` nearly equal chunks and return the chunk at `index`."""
    return map_tensors(lambda tensor: tensor.tensor_split(count)[index], batch)
