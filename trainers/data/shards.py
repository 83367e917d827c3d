"""Batches, sizes and class counts of the per-worker data shards that `data.partition` creates."""

from dataclasses import dataclass

import numpy as np

from gosgd.trainers.data.base import Batches, Data
from gosgd.trainers.data.sampling.partitions import AnyPartition, IntArray, OwnConfig, partition_indices
from gosgd.trainers.data.sampling.sample_order import SamplerSpec
from gosgd.utils.errors import UserError


@dataclass(frozen=True)
class ShardContents:
    """Total and per-class sample counts of a data shard; None where unknown."""

    samples: int | None  # total sample count
    classes: list[int] | None  # sample count of each class


def count_shard_samples(data: Data, indices: IntArray | None = None) -> ShardContents:
    """Count the training samples at `indices` (all by default), in total and per class."""
    labels = data.train_labels()
    if labels is not None and indices is not None:
        labels = labels[indices]
    class_counts = None if labels is None else np.bincount(labels, minlength=data.classes).tolist()
    return ShardContents(data.train_size() if indices is None else len(indices), class_counts)


def shard_indices(data: Data, partition: AnyPartition, workers: int, seed: int) -> list[IntArray]:
    """Return each worker's training sample indices, or raise a `UserError` if the data cannot be partitioned."""
    train_size = data.train_size()
    if train_size is None:
        raise UserError(
            "data.partition needs a data set with random access, but this one controls its own sampling; return a"
            " map-style Dataset, or return each worker's shard and set data.partition.name=own"
        )
    return partition_indices(partition, train_size, data.train_labels(), workers, seed)


def fill_batch(indices: IntArray, batch_size: int) -> IntArray:
    """Sort a shard's sample indices, and repeat a tiny shard until it fills one batch."""
    return np.tile(np.sort(indices), -(-batch_size // len(indices)))


def shard_batches(data: Data, partition: AnyPartition, sampler_spec: SamplerSpec) -> Batches:
    """Return the batches of one worker's data shard, reshuffled on every pass.

    An epoch is measured by the mean shard size over all workers. If each worker loads its own shard
    (`data.partition=own`), the local shard's size is used until the workers have exchanged their sizes.
    """
    rank, workers, seed, incarnation, *_ = sampler_spec
    if isinstance(partition, OwnConfig) and data.train_size() is None:
        return data.batches(rank=rank, world_size=workers, seed=seed, incarnation=incarnation)
    shards = shard_indices(data, partition, workers, seed)
    shard = data.subset(fill_batch(shards[rank], data.batch_size))
    batches = shard.batches(rank=rank, world_size=workers, seed=seed, incarnation=incarnation)
    batches.job_epoch = sum(map(len, shards)) / (workers * data.batch_size)
    return batches
