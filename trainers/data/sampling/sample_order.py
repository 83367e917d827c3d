"""Order of the training samples of each worker, and random generators for augmentation and loading."""

from collections.abc import Callable, Iterator, Sequence
from itertools import count
from typing import Literal, NamedTuple

import numpy as np
import numpy.typing as npt
import torch

from gosgd.trainers.data.sampling.batch_pool import BatchPool
from gosgd.trainers.data.sampling.stratified_split import index_within_class
from gosgd.utils.errors import UserError

Sampling = Literal["once", "independent", "sharded", "distributed"]
LastBatch = Literal["padded", "smaller", "dropped"]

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
    batches_per_step: int = 1
    pool: BatchPool | None = None  # decides which batches the worker gets, if it shares them with others

    @property
    def is_distributed(self) -> bool:
        """Whether the workers divide each epoch as with a `DistributedSampler`."""
        return self.sampling in ("once", "distributed")

    @property
    def started_late(self) -> bool:
        """Whether the worker restarted or joined after training began."""
        return self.incarnation > 0 or self.rank >= self.world_size

    def positions(self, steps: int, epoch: int, position: int) -> Iterator[tuple[int, int]]:
        """Yield (epoch, index among its `steps` batches) forever, from batch `position` of `epoch` or from the pool."""
        numbers = count(epoch * steps + position) if self.pool is None else self.pool.numbers()
        return (divmod(number, steps) for number in numbers)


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
            raise _too_few_samples(size, samples_per_worker, batch_size, world_size)
        self.size, self.batch_size, self.steps = size, batch_size, samples_per_worker // batch_size
        self._spec, self._labels = reader, labels

    def batch(self, position: int) -> range:
        """Return where a batch lies in the result of `permutation`."""
        return range(position * self.batch_size, (position + 1) * self.batch_size)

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

        Each worker gets its own random order, so that a run shorter than one epoch still sees many chunks. Workers that
        divide each chunk among themselves use the same order.
        """
        if self._spec.is_distributed or (self._spec.sampling == "sharded" and not self._spec.started_late):
            return np.arange(count, dtype=np.int64)
        return self._worker_rng(_CHUNK_ORDER_KEY, epoch).permutation(count)

    def _shared_permutation(self, epoch: int) -> npt.NDArray[np.int64]:
        """Return the epoch's dataset permutation that is identical on all workers."""
        return make_rng(self._spec.seed, _SHARED_ORDER_KEY, epoch).permutation(self.size)

    def _worker_rng(self, stream_id: int, *key: int) -> np.random.Generator:
        return make_rng(self._spec.seed, stream_id, self._spec.rank, self._spec.incarnation, *key)

    def augmentation_rng(self, epoch: int) -> np.random.Generator:
        return self._worker_rng(_AUGMENTATION_KEY, epoch)

    def loading_seed(self, epoch: int, position: int) -> int:
        """Return the seed that a DataLoader worker uses to load the given batch."""
        return int(self._worker_rng(_LOADING_KEY, epoch, position).integers(2**63))


class DistributedOrder(SampleOrder):
    """The order of torch's `DistributedSampler`, whose global batches do not depend on the number of processes.

    Each of the `reader.world_size` processes takes every Mth sample of the epoch, which is padded with its first
    samples. With the sampling `once`, a last step that lacks some of its batches is completed, and otherwise dropped.

    Args:
        last_batch: what becomes of an epoch's last batch if it is incomplete.
    """

    def __init__(
        self,
        size: int,
        batch_size: int,
        reader: SamplerSpec,
        labels: npt.NDArray[np.int64] | None = None,
        shuffle: bool = True,
        last_batch: LastBatch = "padded",
    ) -> None:
        self.size, self.batch_size, self._spec, self._labels, self._shuffle = size, batch_size, reader, labels, shuffle
        is_once, per_step = reader.sampling == "once", reader.batches_per_step
        if last_batch == "padded" and not is_once:
            last_batch = "dropped"
        if last_batch == "padded" and size < batch_size:
            raise _too_few_samples(size, size, batch_size, reader.world_size)
        share = -(-size // reader.world_size)
        batches = share // batch_size if last_batch == "dropped" else -(-share // batch_size)
        self.steps = (-(-batches // per_step) if is_once else batches // per_step) * per_step
        if not self.steps:
            raise UserError(
                f"got {share} training samples per process ({size} over {reader.world_size}), expected at least"
                f" the {batch_size * per_step} of one step; lower the batch size"
            )
        self.samples = self.steps * batch_size
        self._first_short_batch = self.steps
        if last_batch == "smaller" and share < self.samples:
            # The batches of an incomplete step divide its samples, because the loop draws all of them.
            short_batches = per_step if batches < self.steps else 1
            self._first_short_batch = self.steps - short_batches
            self.samples = max(share, self._first_short_batch * batch_size + short_batches)

    def batch(self, position: int) -> range:
        if (index := position - self._first_short_batch) < 0:
            return super().batch(position)
        start, batches = self._first_short_batch * self.batch_size, self.steps - self._first_short_batch
        return range(*(start + (self.samples - start) * end // batches for end in (index, index + 1)))

    def permutation(self, epoch: int) -> npt.NDArray[np.int64]:
        spec = self._spec
        own = np.arange(spec.rank % spec.world_size, self.samples * spec.world_size, spec.world_size) % self.size
        if self._shuffle:
            own = self._shuffled(epoch)[own]
        if self._labels is not None:
            own = interleave_classes(own, self._labels[own], self._worker_rng(_BALANCE_KEY, epoch))
        return own

    def _shuffled(self, epoch: int) -> npt.NDArray[np.int64]:
        spec = self._spec
        has_share = spec.rank < spec.world_size if spec.sampling == "once" else not spec.started_late
        if not has_share:  # it must repeat neither another worker's batches nor its own first ones
            return self._worker_rng(_LOCAL_ORDER_KEY, epoch).permutation(self.size)
        if spec.seed >= 2**32:  # torch would ignore the higher bits
            return self._shared_permutation(epoch)
        generator = torch.Generator("cpu").manual_seed(spec.seed + epoch)
        return torch.randperm(self.size, generator=generator, device="cpu").numpy()


class PooledOrder(SampleOrder):
    """The batches of several workers in turn, as a `BatchPool` numbers them."""

    def __init__(self, orders: Sequence[DistributedOrder], reader: SamplerSpec) -> None:
        self._orders, self._spec = orders, reader
        self.size, self.batch_size, self.steps = orders[0].size, orders[0].batch_size, orders[0].steps * len(orders)

    def batch(self, position: int) -> range:
        position, owner = divmod(position, len(self._orders))
        batch, offset = self._orders[owner].batch(position), owner * self._orders[owner].samples
        return range(offset + batch.start, offset + batch.stop)

    def permutation(self, epoch: int) -> npt.NDArray[np.int64]:
        return np.concatenate([order.permutation(epoch) for order in self._orders])


def distributed_order(reader: SamplerSpec, order_of: Callable[[SamplerSpec], DistributedOrder]) -> SampleOrder:
    """Return the order of a worker, or that of its pool."""
    if reader.pool is None:
        return order_of(reader)
    ranks, reader = reader.pool.ranks, reader._replace(pool=None)  # an order is sent to DataLoader workers
    return PooledOrder([order_of(reader._replace(rank=rank, incarnation=0)) for rank in ranks], reader)


def sample_order(
    size: int, batch_size: int, reader: SamplerSpec, labels: npt.NDArray[np.int64] | None = None
) -> SampleOrder:
    """Return the order that `reader.sampling` names. All its batches are complete."""
    if reader.is_distributed:
        return distributed_order(reader, lambda spec: DistributedOrder(size, batch_size, spec, labels))
    return SampleOrder(size, batch_size, reader, labels)


def _too_few_samples(size: int, available: int, batch_size: int, workers: int) -> UserError:
    if not available:
        return UserError(f"got {size} training samples for {workers} workers, expected at least one sample per worker")
    total_note = f" ({size} over {workers} workers)" if available < size else ""
    return UserError(
        f"got {available} training samples per worker{total_note}, fewer than one batch of {batch_size}; set"
        f" data.batch_size to {available} or less"
    )


def interleave_classes(
    order: npt.NDArray[np.int64], labels: npt.NDArray[np.int64], generator: np.random.Generator
) -> npt.NDArray[np.int64]:
    """Reorder the indices in `order`, whose classes are `labels`, to spread each class evenly over the epoch."""
    class_counts = np.bincount(labels)
    return order[
        np.argsort((index_within_class(labels) + generator.random(len(class_counts))[labels]) / class_counts[labels])
    ]
