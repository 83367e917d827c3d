"""Helpers to process many layers with one kernel, because launch overhead dominates for small layers on a GPU."""

import functools
import operator
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

BUCKET_ELEMENTS = {"cuda": 1 << 24}
"""Maximum number of activations to concatenate across layers, by device type. CPUs are omitted, because processing one
layer at a time makes better use of their cache."""


def is_worth_bucketing(tensor: Tensor) -> bool:
    """Return whether a tensor is so small that concatenating it with others beats launching separate kernels."""
    return not torch.compiler.is_compiling() and 4 * tensor.numel() <= BUCKET_ELEMENTS.get(tensor.device.type, 0)


def make_buckets[Item](
    items: Iterable[Item], tensor_and_key: Callable[[Item], tuple[Tensor, Hashable]]
) -> list[list[Item]]:
    """Group items into size-limited buckets whose tensors share row count, dtype and device, ready for concatenation.

    Args:
        tensor_and_key: maps an item to its tensor [rows, ...] and to an extra key that must match within a bucket.
    """
    all_buckets: list[list[Item]] = []
    open_buckets: dict[Hashable, tuple[list[Item], int]] = {}
    for item in items:
        tensor, extra_key = tensor_and_key(item)
        key = len(tensor), tensor.dtype, tensor.device, extra_key
        bucket, free_numel = open_buckets.get(key, ([], 0))
        if tensor.numel() > free_numel:
            bucket, free_numel = [], BUCKET_ELEMENTS.get(tensor.device.type, 0)
            all_buckets.append(bucket)
        bucket.append(item)
        open_buckets[key] = bucket, free_numel - tensor.numel()
    return all_buckets


def concat_columns(tensors: Sequence[Tensor]) -> Tensor:
    """Concatenate tensors [rows, ...] to [rows, columns]. The result for a single tensor may be a view of it."""
    matrices = [tensor.reshape(len(tensor), -1) for tensor in tensors]
    return matrices[0] if len(matrices) == 1 else torch.cat(matrices, 1)


def copy_columns(matrix: Tensor, targets: list[Tensor]) -> None:
    """Split a matrix by columns into contiguous `targets`, undoing `concat_columns`. Uses a single kernel on CUDA."""
    widths = [target.shape[1] for target in targets]
    if matrix.is_cuda and not torch.compiler.is_compiling():
        torch.split_with_sizes_copy(matrix, widths, dim=1, out=targets)
        return
    for target, chunk in zip(targets, torch.split(matrix, widths, dim=1), strict=True):
        target.copy_(chunk)


def device_vector(
    values: Sequence[float | Tensor], dtype: torch.dtype, device: torch.device, repeats: Sequence[int] | None = None
) -> Tensor:
    """Build a vector from numbers or scalar tensors without a GPU sync. It may be cached, so do not modify it.

    Args:
        repeats: how often each value occurs; once by default.
    """
    repeats = repeats or [1] * len(values)
    if not torch.compiler.is_compiling() and not any(isinstance(value, Tensor) for value in values):
        return _cached_vector(tuple(values), tuple(repeats), dtype, device)
    scalars = [x if isinstance(x, Tensor) else torch.full((), x, dtype=dtype, device=device) for x in values]
    return torch.cat([scalar.expand(count) for scalar, count in zip(scalars, repeats, strict=True)]).to(dtype)


@functools.lru_cache(maxsize=128)
def _cached_vector(
    values: tuple[float, ...], repeats: tuple[int, ...], dtype: torch.dtype, device: torch.device
) -> Tensor:
    cpu_tensor = torch.tensor(values, dtype=dtype, device="cpu").repeat_interleave(torch.tensor(repeats, device="cpu"))
    return _to_device(cpu_tensor, device)


@functools.lru_cache(maxsize=32)
def column_to_neuron_index(
    neuron_counts: tuple[int, ...], position_counts: tuple[int, ...], device: torch.device
) -> Tensor:
    """Return the neuron index of each column, after outputs [batch, neurons, positions] are flattened and joined."""
    columns_per_neuron = _cached_vector(position_counts, neuron_counts, torch.int32, torch.device("cpu"))
    return _to_device(torch.repeat_interleave(columns_per_neuron), device)


def _to_device(cpu_tensor: Tensor, device: torch.device) -> Tensor:
    if device.type == "cuda":  # a copy from pageable memory would wait for the GPU
        return cpu_tensor.pin_memory().to(device, non_blocking=True)
    return cpu_tensor.to(device)


def segment_sums(matrix: Tensor, lengths: Tensor) -> Tensor:
    """Sum consecutive columns in groups of these lengths. Unlike `index_add`, this is deterministic on a GPU."""
    return torch.segment_reduce(matrix, "sum", lengths=lengths.expand(len(matrix), -1), axis=1, unsafe=True)


def sum_tensors(values: Iterable[Any]) -> Any:
    """Like `sum`, but avoids the extra kernel that adds the first tensor to 0."""
    return functools.reduce(operator.add, values)


def layer_means(calls: Mapping[str, Sequence[tuple[Tensor, float | Tensor]]]) -> dict[str, Tensor]:
    """Return each layer's mean loss, given a (summed loss, element count) pair for each time that the layer ran."""
    totals = torch.stack([sum_tensors(total for total, _ in layer_calls) for layer_calls in calls.values()])
    counts = [sum_tensors(count for _, count in layer_calls) for layer_calls in calls.values()]
    return dict(zip(calls, (totals / device_vector(counts, totals.dtype, totals.device)).unbind(), strict=True))


def weighted_sum(losses: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
    if not losses or not all(isinstance(x, Tensor) and not x.dim() and x.device == losses[0].device for x in losses):
        # A custom regularizer may return a mix of CPU and GPU scalars, which can be added but not stacked.
        return sum((weight * x for weight, x in zip(weights, losses, strict=True)), start=torch.zeros((), device="cpu"))
    stacked_losses = torch.stack(list(losses))
    if any(weight != 1 for weight in weights):
        stacked_losses = stacked_losses * device_vector(weights, stacked_losses.dtype, stacked_losses.device)
    return stacked_losses.sum()
