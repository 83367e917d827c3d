"""The `eval_data` of a user's loop, in the form that the built-in trainer's sharded evaluation takes."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, SequentialSampler

from gosgd.trainers.data.batch import supports_pinned_memory, tensors_of, to_device
from gosgd.trainers.data.custom.custom_dataloader import (
    copy_loader,
    has_standard_sampler,
    restrict_for_evaluation,
    sampler_of,
    sequential_size,
)
from gosgd.trainers.data.sampling.evaluation_shard import UNSHARDED, EvaluationShard
from gosgd.trainers.loop.batches import BatchOptions, as_loader, has_whole_sampler
from gosgd.utils.errors import UserError


def _collate_with_size(collate: Callable[[Any], Any], is_batched: bool, samples: Any) -> tuple[Any, int]:
    """Count the samples before they are collated, since a batch may be time-major, packed, or no tensor at all."""
    batch = collate(samples)
    if is_batched:
        return batch, len(samples)
    if not (sizes := [len(tensor) for tensor in tensors_of(batch) if tensor.dim()]):
        raise UserError("eval_data: got a batch without tensors, expected one whose size is known; set batch_size")
    return batch, sizes[0]


class EvalData:
    """Yields (batch, size), with the batch on `device`. A `Dataset` is read in batches of `batch_size`."""

    differ_by_worker = False

    def __init__(self, data: Any, batch_size: int | None, device: torch.device) -> None:
        options = BatchOptions(batch_size=None if isinstance(data, DataLoader) else batch_size)
        self._source, self.device = as_loader("eval_data", data, options, drop_last=False), device
        self._loaders: dict[EvaluationShard, DataLoader[Any]] = {}  # which keeps persistent DataLoader workers
        if isinstance(sampler_of(self._source), DistributedSampler):
            raise UserError(
                "eval_data: got a DistributedSampler, expected all held-out samples, which gosgd splits; remove it"
            )

    def _loader(self, shard: EvaluationShard) -> DataLoader[Any]:
        source = self._source
        loader = copy_loader(source, pin_memory=source.pin_memory and supports_pinned_memory(self.device))
        loader.collate_fn = partial(_collate_with_size, loader.collate_fn, source.batch_sampler is not None)
        # The means do not depend on the order, and only a fixed one can be split.
        if has_standard_sampler(source) and has_whole_sampler(source):
            batches: Any = source.batch_sampler
            in_order = SequentialSampler(range(len(batches.sampler)))
            vars(loader)["batch_sampler"] = BatchSampler(in_order, batches.batch_size, batches.drop_last)
        restrict_for_evaluation(loader, None, shard)
        return loader

    def test_size(self) -> int | None:
        return sequential_size(self._loader(UNSHARDED))

    def example(self) -> tuple[tuple[Tensor, ...], Tensor]:
        """Return the tensors of the first batch, by which the workers compare their data."""
        batch, size = next(iter(self._loader(UNSHARDED)), ((), 0))
        return tuple(tensor for tensor in tensors_of(batch) if not tensor.is_sparse), torch.tensor([size], device="cpu")

    def test_batches(self, most: int | None = None, shard: EvaluationShard = UNSHARDED) -> Iterator[tuple[Any, int]]:
        if shard not in self._loaders:
            self._loaders[shard] = self._loader(shard)
        return ((to_device(batch, self.device), size) for batch, size in self._loaders[shard])

    local_batches = test_batches
