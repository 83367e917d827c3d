"""Shards an `IterableDataset` across training processes and their DataLoader workers."""

import sys
from collections.abc import Iterator
from itertools import chain, islice
from types import FrameType
from typing import Any

from torch import Tensor
from torch.utils.data import IterableDataset, get_worker_info

from gosgd.trainers.data.sampling.stream_checks import sample_digest


class ShardedIterableDataset(IterableDataset[Any]):
    """One worker's shard of an `IterableDataset`: the samples `index`, `index + count`, `index + 2 * count`, ...

    The samples are also split among the DataLoader workers, unless the dataset does this itself as PyTorch recommends:
    with a `worker_init_fn`, or by calling `get_worker_info()` before its first sample.

    Attributes:
        first_digest: if set, a tensor in shared memory that gets the checksum of the first sample before sharding.
    """

    first_digest: Tensor | None = None

    def __init__(self, dataset: IterableDataset[Any], index: int, count: int, has_init_fn: bool) -> None:
        self.dataset, self._shard_index, self._num_shards, self._has_init_fn = dataset, index, count, has_init_fn

    def __len__(self) -> int:
        return len(range(self._shard_index, len(self.dataset), self._num_shards))  # type: ignore[arg-type]

    def __iter__(self) -> Iterator[Any]:
        samples, shard_index, num_shards = self._open()
        return islice(samples, shard_index, None, num_shards)

    def _open(self) -> tuple[Iterator[Any], int, int]:
        """Return all samples, and the index and number of the shards for this process."""
        shard_index, num_shards, worker_info = self._shard_index, self._num_shards, get_worker_info()
        if worker_info is None or self._has_init_fn:
            return self._observed(iter(self.dataset)), shard_index, num_shards
        samples, splits_itself = _iter_and_detect_sharding(self.dataset)
        if not splits_itself:
            shard_index, num_shards = (
                shard_index * worker_info.num_workers + worker_info.id,
                num_shards * worker_info.num_workers,
            )
        return self._observed(samples), shard_index, num_shards

    def _observed(self, samples: Iterator[Any]) -> Iterator[Any]:
        if self.first_digest is not None and getattr(get_worker_info(), "id", 0) == 0:
            for sample in islice(samples, 1):
                self.first_digest.fill_(sample_digest(sample))
                yield sample
        yield from samples


class StatefulShardedDataset(ShardedIterableDataset):
    """The shard of a dataset with `state_dict`. Once a pass has begun, that state lies right after an own sample."""

    dataset: Any
    _has_begun = _is_resumed = False

    def __iter__(self) -> Iterator[Any]:
        self._has_begun, self._is_resumed = self._is_resumed, False
        if self._has_begun:  # the next sample is not the first
            self.first_digest = None
        return self._samples()  # a generator, so that a loader can save the state before the first sample is read

    def _samples(self) -> Iterator[Any]:
        samples, shard_index, num_shards = self._open()
        for sample in islice(samples, num_shards - 1 if self._has_begun else shard_index, None, num_shards):
            self._has_begun = True
            yield sample

    def state_dict(self) -> dict[str, Any]:
        return {"dataset": self.dataset.state_dict(), "has_begun": self._has_begun}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.dataset.load_state_dict(state["dataset"])
        self._has_begun = self._is_resumed = state["has_begun"]


def _iter_and_detect_sharding(dataset: IterableDataset[Any]) -> tuple[Iterator[Any], bool]:
    """Start iterating over a data set; also returns whether it called `get_worker_info()` before the first sample."""
    called_worker_info = False

    def profile_hook(frame: FrameType, event: str, argument: Any) -> None:
        nonlocal called_worker_info
        called_worker_info = called_worker_info or frame.f_code is get_worker_info.__code__

    previous_profiler = sys.getprofile()
    sys.setprofile(profile_hook)
    try:
        samples = iter(dataset)
        peeked_samples = list(islice(samples, 1))
    finally:
        sys.setprofile(previous_profiler)
    return chain(peeked_samples, samples), called_worker_info
