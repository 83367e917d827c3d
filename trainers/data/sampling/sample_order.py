"""Order of the training samples of each worker, and random generators for augmentation and loading."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal, NamedTuple

import numpy as np
import numpy.typing as npt
import torch

from gosgd.trainers.data.sampling.stratified_split import index_within_class
from gosgd.utils.errors import UserError

Sampling = Literal["independent", "sharded", "distributed"]

# Ids that are mixed into the seed, so that shuffling, augmentation and so on get independent random streams.
_SHARED_ORDER_KEY, _LOCAL_ORDER_KEY, _AUGMENTATION_KEY, _LOADING_KEY, _BALANCE_KEY, _CHUNK_ORDER_KEY = range(6)


def make_rng(seed: int, *key: int) -> np.random.Generator:
    """Return a deterministic RNG for `seed` and `key`. Different keys give independent streams."""
    return np.random.default_rng(np.random.SeedSequence(seed, spawn_key=key))


class SamplerSpec(NamedTuple):
    """The worker identity and sampling settings that fully determine a worker's sample order."""

    rank: int  # workers that join a running job get ranks of `world_size` and above
    world_size: int
    seed: int
    incarnation: int = 0  # the worker's restart count
    sampling: Sampling = "independent"  # whether each worker draws from the whole dataset or from its own shard

    @property
    def started_late(self) -> bool:
        """Whether the worker restarted or joined after training began."""
        return self.incarnation > 0 or self.rank >= self.world_size


class SampleOrder:
    """A worker's sample order, computed statelessly from the epoch number.

    - `independent`: each worker shuffles the whole dataset on its own in every epoch.
    - `sharded`: the dataset is split randomly into M = world_size shards. In epoch e, rank r reads a shuffle of shard
      (r + e) mod M. Rotating the shards keeps a fast worker from oversampling one part of the data.

    Args:
        size: samples in the training set.
        batch_size: samples per step. The last incomplete batch of an epoch is dropped.
        labels: class labels. If given, batches are stratified to match the overall class proportions.

    Raises:
        UserError: the worker has fewer samples per epoch than one batch.
    """

    def __init__(
        self, size: int, batch_size: int, reader: SamplerSpec, labels: npt.NDArray[np.int64] | None = None
    ) -> None:
        world_size, sampling = reader.world_size, reader.sampling
        if sampling not in ("independent", "sharded"):
            raise UserError(f"got sampling {sampling!r}, expected 'independent' or 'sharded'")
        samples_per_worker = size // world_size if sampling == "sharded" else size
        if samples_per_worker < batch_size:
            total_note = f" ({size} over {world_size} workers)" if sampling == "sharded" else ""
            raise UserError(
                f"got {samples_per_worker} training samples per worker{total_note}, fewer than one batch of"
                f" {batch_size}; set data.batch_size to {samples_per_worker} or less"
                if samples_per_worker
                else f"got {size} training samples for {world_size} workers, expected at least one sample per worker"
            )
        self.size, self.batch_size, self.steps = size, batch_size, samples_per_worker // batch_size
        self._spec, self._labels = reader, labels

    def permutation(self, epoch: int) -> npt.NDArray[np.int64]:
        """Return the shuffled sample indices of one epoch, shape [steps · batch_size]."""
        spec = self._spec
        if spec.sampling == "sharded":
            order = self._shared_permutation(epoch)
            shard_ids = np.empty(self.size, np.int64)
            shard_ids[self._shared_permutation(0)] = np.arange(self.size) % spec.world_size
            order = order[shard_ids[order] == (spec.rank + spec.incarnation + epoch) % spec.world_size]
            if spec.started_late:  # a new order after each restart avoids rereading the same first samples
                order = self._worker_rng(_LOCAL_ORDER_KEY, epoch).permutation(order)
        else:
            order = self._worker_rng(_LOCAL_ORDER_KEY, epoch).permutation(self.size)
        if self._labels is not None:
            order = interleave_classes(order, self._labels[order], self._worker_rng(_BALANCE_KEY, epoch))
        return order[: self.steps * self.batch_size].astype(np.int64, copy=False)

    def parts(self, epoch: int, count: int) -> npt.NDArray[np.int64]:
        """Return the order in which to read the `count` chunks of a dataset that is too large to shuffle at once.

        Each worker gets its own random order, so that a run shorter than one epoch still sees many chunks. With sharded
        sampling, workers divide each chunk among themselves, so all but restarted or late workers use the same order.
        """
        if self._spec.sampling == "sharded" and not self._spec.started_late:
            return np.arange(count, dtype=np.int64)
        return self._worker_rng(_CHUNK_ORDER_KEY, epoch).permutation(count)

    def _shared_permutation(self, epoch: int) -> npt.NDArray[np.int64]:
        """Return the epoch's dataset permutation that is identical on all workers."""
        return make_rng(self._spec.seed, _SHARED_ORDER_KEY, epoch).permutation(self.size)

    def _worker_rng(self, stream_id: int, *key: int) -> np.random.Generator:
        return make_rng(self._spec.seed, stream_id, self._spec.rank, self._spec.incarnation, *key)

    def positions(self, epoch: int, position: int) -> Iterator[tuple[int, int]]:
        """Yield (epoch, batch index within the epoch) forever, starting at batch `position` of `epoch`."""
        while True:
            yield from ((epoch, index) for index in range(position, self.steps))
            epoch, position = epoch + 1, 0

    def augmentation_rng(self, epoch: int) -> np.random.Generator:
        return self._worker_rng(_AUGMENTATION_KEY, epoch)

    def loading_seed(self, epoch: int, position: int) -> int:
        """Return the seed that a DataLoader worker uses to load the given batch."""
        return int(self._worker_rng(_LOADING_KEY, epoch, position).integers(2**63))


class DistributedOrder(SampleOrder):
    """The order of torch's `DistributedSampler`, whose global batches do not depend on the number of processes.

    Each of the `reader.world_size` processes takes every Mth sample of the epoch, which is padded to a multiple of M.

    Args:
        drop_last: otherwise the last batch of an epoch may be smaller.
        multiple: drop the batches of an epoch beyond a multiple of this number.
    """

    def __init__(
        self, size: int, batch_size: int, reader: SamplerSpec, shuffle: bool, drop_last: bool, multiple: int = 1
    ) -> None:
        self.size, self.batch_size, self._spec, self._shuffle = size, batch_size, reader, shuffle
        self.samples = -(-size // reader.world_size)
        self.steps = (
            (self.samples // batch_size if drop_last else -(-self.samples // batch_size)) // multiple * multiple
        )
        if not self.steps:
            raise UserError(
                f"got {self.samples} training samples per process ({size} over {reader.world_size}), expected at least"
                f" the {batch_size * multiple} of one step; lower the batch size"
            )

    def permutation(self, epoch: int) -> npt.NDArray[np.int64]:
        spec = self._spec
        own = np.arange(spec.rank % spec.world_size, self.samples * spec.world_size, spec.world_size) % self.size
        if not self._shuffle:
            return own
        if spec.started_late:  # it must repeat neither another worker's batches nor its own first ones
            return self._worker_rng(_LOCAL_ORDER_KEY, epoch).permutation(self.size)[own]
        if spec.seed >= 2**32:  # torch would ignore the higher bits
            return self._shared_permutation(epoch)[own]
        generator = torch.Generator("cpu").manual_seed(spec.seed + epoch)
        return torch.randperm(self.size, generator=generator, device="cpu").numpy()[own]


def interleave_classes(
    order: npt.NDArray[np.int64], labels: npt.NDArray[np.int64], generator: np.random.Generator
) -> npt.NDArray[np.int64]:
    """Reorder the indices in `order`, whose classes are `labels`, to spread each class evenly over the epoch."""
    class_counts = np.bincount(labels)
    return order[
        np.argsort((index_within_class(labels) + generator.random(len(class_counts))[labels]) / class_counts[labels])
    ]
