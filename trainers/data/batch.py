"""Helpers to access, transform and move batches, which are (inputs, targets) pairs or dictionaries."""

import copy
import dataclasses
import inspect
import multiprocessing
from collections import UserDict
from collections.abc import Callable, Mapping
from functools import cache, partial
from types import SimpleNamespace
from typing import Any, cast

import torch
from torch import Tensor
from torch.utils._pytree import tree_map

from gosgd.configs.user_components import signature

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


def to_device(batch: Any, device: torch.device) -> Any:
    """Move a batch of any structure. A part with a method `to` moves itself, as it may keep some tensors on the CPU."""
    non_blocking = device.type != "cpu"  # a non-blocking GPU-to-CPU copy could be read before it has finished
    if isinstance(batch, Tensor):
        return batch.to(device, non_blocking=non_blocking)
    if not callable(method := getattr(type(batch), "to", None)):
        return _map_items(partial(to_device, device=device), batch)
    moved = batch.to(device, non_blocking=non_blocking) if _takes_non_blocking(method) else batch.to(device)
    return batch if moved is None else moved


@cache
def _takes_non_blocking(method: Callable[..., Any]) -> bool:
    return inspect.isfunction(method) and "non_blocking" in signature(method).parameters


def _map_items(function: Callable[[Any], Any], container: Any) -> Any:
    """Return a copy of a container with `function` applied to its items or fields. Other values are unchanged."""
    if isinstance(container, str | int | float):
        return container
    if type(container) is tuple:
        return tuple(map(function, container))
    if isinstance(container, Mapping):
        items = {key: function(item) for key, item in container.items()}
        if not isinstance(container, dict | UserDict):  # a shallow copy might share its storage with the original
            return cast(Any, type(container))(items)
        mapping = copy.copy(container)
        for key, item in items.items():
            mapping[key] = item
        return mapping
    if isinstance(container, list):
        values = copy.copy(container)
        values[:] = map(function, container)
        return values
    if isinstance(container, SimpleNamespace) or dataclasses.is_dataclass(type(container)):
        record = copy.copy(container)
        names = vars(record) if hasattr(record, "__dict__") else [field.name for field in dataclasses.fields(record)]
        for name in list(names):
            object.__setattr__(record, name, function(getattr(container, name)))  # the class may be frozen
        return record
    # Named tuples, deques and the classes that are registered with torch's pytree.
    return tree_map(
        lambda item: item if item is container else function(item),
        container,
        is_leaf=lambda item: item is not container,
    )


def map_tensors(function: Callable[[Tensor], Tensor], value: Any) -> Any:
    return function(value) if isinstance(value, Tensor) else _map_items(partial(map_tensors, function), value)


def tensors_of(batch: Any) -> list[Tensor]:
    tensors = []

    def collect(tensor: Tensor) -> Tensor:
        tensors.append(tensor)
        return tensor

    map_tensors(collect, batch)
    return tensors


def is_on_cpu(batch: Any) -> bool:
    """Whether all tensors of a batch are in host memory, so that they can be pinned."""
    return all(tensor.is_cpu for tensor in tensors_of(batch))


def batch_chunk(batch: Batch, index: int, count: int) -> Batch:
    """Split a batch into `count` nearly equal chunks and return the chunk at `index`."""
    return map_tensors(lambda tensor: tensor.tensor_split(count)[index], batch)
