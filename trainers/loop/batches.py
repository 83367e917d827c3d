"""`worker.batches`: the built-in trainer's sample order, for batches of any structure and without conversions."""

import contextlib
import logging
import threading
from collections.abc import Iterable, Iterator
from functools import cached_property, partial
from itertools import tee
from typing import Any, cast

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map
from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from gosgd.configs.schema_base import Config, Field
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers.data.augmentation import Augment, Crops
from gosgd.trainers.data.base import Batches, BatchWithPosition, TrainSamples
from gosgd.trainers.data.batch import is_on_cpu, supports_pinned_memory, to_device
from gosgd.trainers.data.custom.custom_dataloader import (
    draws_whole_set,
    has_standard_sampler,
    indexed_source,
    loader_batches,
    padded_loader,
    sampler_of,
    sequential_size,
)
from gosgd.trainers.data.custom.custom_dataset import dataset_labels
from gosgd.trainers.data.map_style_dataset import TrainingBatches, load_batches
from gosgd.trainers.data.sampling.loader_position import LoaderPosition
from gosgd.trainers.data.sampling.loader_process import init_worker
from gosgd.trainers.data.sampling.partitions import AnyPartition, OwnConfig, partition_indices, partition_seed
from gosgd.trainers.data.sampling.sample_order import (
    DistributedOrder,
    LastBatch,
    SampleOrder,
    SamplerSpec,
    distributed_order,
    sample_order,
)
from gosgd.trainers.data.sampling.samples import DatasetSource
from gosgd.trainers.data.sampling.stratified_split import balanced_subset
from gosgd.trainers.data.shards import fill_batch
from gosgd.trainers.data.step_batches import StepBatches
from gosgd.trainers.torch_settings.rng_state import preserve_rng_state
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")
_MANY_BATCHES = 100
"""A step that takes more batches than this, and than an epoch, probably tries to exhaust the iterator."""


class BatchOptions(Config):
    """The options of `Worker.batches`. The first five are those of a custom `data` section."""

    batch_size: int | None = Field(default=None, ge=1)
    loader_workers: int | None = Field(default=None, ge=0, le=1024)
    train_samples: TrainSamples = None
    partition: AnyPartition | None = None
    shard: bool = True
    shuffle: bool | None = None
    batches_per_step: int = Field(default=1, ge=1)
    per_process: bool | None = None


class _RawSource(DatasetSource):
    __getitem__ = DatasetSource.collated


class LoopBatches(StepBatches):
    """The batches of a `Dataset` or `DataLoader`.

    Args:
        index: how many such iterators the loop has created before. Each has its own sample order.

    Attributes:
        position: resumes a loader that controls its own order; None for the others.
    """

    def __init__(
        self,
        data: Any,
        options: BatchOptions,
        spec: SamplerSpec,
        index: int,
        device: torch.device,
        shard: Shard,
        multiplier: int = 1,
    ) -> None:
        self.options, self._device, self._shard = options, device, shard
        self.batches_per_step, self.drawn_in_step = options.batches_per_step, 0
        self.is_partitioned = options.partition is not None
        self.partitioning = "all samples"  # which a resumed job must keep
        self.loader = loader = as_loader("worker.batches", data, options)
        self._is_own_loader = data is loader
        self.batch_size = self._stream_batch_size(multiplier)
        if self.batch_size % shard.count:
            raise UserError(f"got batch_size {self.batch_size}, expected a multiple of train.replicate = {shard.count}")
        self.position: LoaderPosition | None = None
        self._readers = spec.world_size  # who share the data
        self._drawn_samples = self.batch_size  # of the worker, in the last batch
        self._shuffles = options.shuffle is not False
        if spec.sampling == "once" and self._is_own_loader and options.shuffle is None:
            self._shuffles = sequential_size(loader) is None
        self._is_distributed = spec.is_distributed and not self.is_partitioned
        spec = spec._replace(batches_per_step=options.batches_per_step)
        if self.is_partitioned:
            spec = spec._replace(sampling="independent")
        order_spec = spec._replace(seed=spec.seed + (index << 31))
        # A `RandomSampler` with `num_samples` defines a shorter epoch.
        if has_standard_sampler(loader) and (has_whole_sampler(loader) or not self._is_distributed):
            self._source = self._select_samples(spec)
            self._is_distributed |= not self._shuffles
            steps = self._order(order_spec).steps
            self.stream = Batches(self._read_samples, order_spec, steps, self.batch_size, is_indexed=True)
        elif multiplier > 1:
            raise UserError(
                f"train.batch_multiplier: got {multiplier} for data that controls its own sampling, expected 1; raise"
                " the loader's batch size instead"
            )
        else:
            self._open_loader(order_spec)
        self._step_limit = max(_MANY_BATCHES, self.stream.state_dict()["steps_per_epoch"] or _MANY_BATCHES**2)

    def _stream_batch_size(self, multiplier: int) -> int:
        processes = self._shard.count if self.options.per_process else 1
        return given_batch_size(self.loader, self.options) * processes * multiplier

    def _open_loader(self, spec: SamplerSpec) -> None:
        """Keep the loader's own order."""
        options, loader = self.options, self.loader
        if options.train_samples or options.shuffle is not None or not isinstance(options.partition, OwnConfig | None):
            raise UserError(
                "got partition, train_samples or shuffle for data that controls its own sampling, expected a map-style"
                " Dataset"
            )
        process = spec.rank * self._shard.count + self._shard.index
        if options.per_process:
            spec = spec._replace(rank=process, world_size=spec.world_size * self._shard.count)
        should_shard = options.shard and not self.is_partitioned
        self._readers = spec.world_size if should_shard else 1
        is_once = spec.sampling == "once"
        if is_once and not self._is_own_loader:
            loader = padded_loader(loader)
        identity = [process, spec.world_size, self._shard.count, self.batch_size]
        has_shared_order = is_once and should_shard and isinstance(loader.dataset, IterableDataset)
        self.position = LoaderPosition(loader, identity, has_shared_order)
        self.stream = loader_batches(
            loader,
            max(1, self.batch_size // (self._shard.count if options.per_process else 1)),
            spec,
            should_shard,
            loader.pin_memory and supports_pinned_memory(self._device),
            iter if options.per_process else self._split,
            self.position,
        )

    @cached_property
    def steps_per_epoch(self) -> int | None:
        batches = self.stream.state_dict()["steps_per_epoch"]
        if batches is None:
            return None
        if self.position is not None:
            if self._readers > 1 and not self.stream.splits_data and draws_whole_set(self.loader):
                batches //= self._readers
        elif not isinstance(self.options.partition, OwnConfig) and (self.is_partitioned or not self._is_distributed):
            batches = self._whole_size // (self._readers * self.batch_size)
        return max(1, batches // self.options.batches_per_step)

    def shared_source(self) -> DatasetSource | None:
        """Return the samples, if all workers must have the same because they divide them."""
        if isinstance(self.options.partition, OwnConfig) or not (self.is_partitioned or self.stream.needs_same_data):
            return None
        return self._whole_set if self.position is None else indexed_source(self.loader)

    def start(self, generation: int) -> None:
        self.drawn_early |= self.samples > 0
        self.samples = 0
        self.stream.load_state_dict(self.stream.state_dict() | {"incarnation": generation})
        if self.position is not None:
            self.position.reseed()

    def close(self) -> None:
        super().close()
        if self.position is not None:
            self.position.load_state_dict({})

    def __next__(self) -> Any:
        is_prefetching = threading.current_thread() is not threading.main_thread()
        with contextlib.nullcontext() if is_prefetching else self.measure_wait():
            batch = to_device(next(self.stream), self._device)
        self.samples += self._drawn_samples
        self.drawn_in_step += not is_prefetching
        if self.drawn_in_step == self._step_limit + 1:
            _log.warning(
                "one step has taken %d batches from worker.batches, which never ends; if you iterate over it, call"
                " next(batches) in each step instead",
                self.drawn_in_step,
            )
        return batch

    def _select_samples(self, spec: SamplerSpec) -> Any:
        loader, partition = self.loader, self.options.partition
        self._whole_set = whole_set = _RawSource(
            loader.dataset,
            dataset_labels(loader.dataset),
            loader.collate_fn,
            loader.worker_init_fn,
            has_loader_workers=loader.num_workers > 0,
        )
        source = balanced_subset(whole_set, self.options.train_samples)
        self._whole_size = len(source)
        if partition is None:
            return source
        if spec.rank >= spec.world_size:
            raise UserError(
                f"got worker {spec.rank}, expected only the {spec.world_size} among which `partition` has divided the"
                " samples; start all workers together"
            )
        if not isinstance(partition, OwnConfig):
            self.partitioning = f"{spec.world_size} shards with seed {partition_seed(partition, spec.seed)}"
        labels = None if source.labels is None else source.labels.numpy()
        shards = partition_indices(partition, len(source), labels, spec.world_size, spec.seed)
        return source.subset(fill_batch(shards[spec.rank], self.batch_size))

    @property
    def _last_batch(self) -> LastBatch:
        if not self._is_own_loader:
            return "padded"
        return "dropped" if cast(BatchSampler, self.loader.batch_sampler).drop_last else "smaller"

    def _slices_worker_batch(self, spec: SamplerSpec) -> bool:
        """Return whether the processes split the built-in trainer's batch. Otherwise each has its own order."""
        is_like_trainer = spec.sampling == "once" and not (self._is_own_loader or self.options.per_process)
        return not self._is_distributed or (is_like_trainer and self._shuffles)

    def _order(self, spec: SamplerSpec) -> SampleOrder:
        if self._slices_worker_batch(spec):
            return sample_order(len(self._source), self.batch_size, spec)
        index, count = self._shard.index, self._shard.count

        def order_of_process(worker: SamplerSpec) -> DistributedOrder:
            rank, workers = (0, 1) if self.is_partitioned else (worker.rank, worker.world_size)
            process = worker._replace(rank=rank * count + index, world_size=workers * count)
            size = self.batch_size // count
            return DistributedOrder(len(self._source), size, process, None, self._shuffles, self._last_batch)

        return distributed_order(spec, order_of_process)

    def _read_samples(self, spec: SamplerSpec, epoch: int, position: int) -> Iterator[BatchWithPosition]:
        loader, source, shard = self.loader, self._source, self._shard
        order = self._order(spec)
        size = self.batch_size // shard.count
        part = range(shard.index * size, (shard.index + 1) * size) if self._slices_worker_batch(spec) else None
        with preserve_rng_state():  # a random transform must not draw more often after a resume
            pin_memory = supports_pinned_memory(self._device) and is_on_cpu(source[:1])
        positions, keys = tee(spec.positions(order.steps, epoch, position))
        batches = load_batches(
            TrainingBatches(source, Crops((), Augment()), order, part),
            keys,
            loader.num_workers,
            pin_memory,
            partial(init_worker, loader.worker_init_fn, loader.dataset),
        )
        for batch_position, batch in zip(positions, batches, strict=True):
            self._drawn_samples = len(part or order.batch(batch_position[1])) * shard.count
            yield batch_position, batch

    def _split(self, batches: Iterable[Any]) -> Iterator[Any]:
        """Yield this process's slice of each batch. Like the built-in trainer, skip those that split unevenly."""
        count = self._shard.count
        for batch in batches:
            if count == 1:
                yield batch
            elif not all(isinstance(leaf, Tensor) and leaf.dim() for leaf in tree_leaves(batch)):
                raise UserError(
                    f"got a batch that train.replicate = {count} cannot split, expected tuples or dictionaries of"
                    " tensors; change the collate_fn, or use a map-style Dataset"
                )
            elif not any(len(leaf) % count for leaf in tree_leaves(batch)):
                yield tree_map(lambda tensor: tensor.chunk(count)[self._shard.index], batch)


def given_batch_size(loader: DataLoader[Any], options: BatchOptions) -> int:
    """Return the batch size that the loop has named, or 0 if a custom batch sampler has none."""
    return getattr(loader.batch_sampler, "batch_size", options.batch_size) or 0


def has_whole_sampler(loader: Any) -> bool:
    """Return whether a loader with a standard sampler yields each sample in every pass."""
    return len(sampler_of(loader)) == len(loader.dataset)


def as_loader(origin: str, data: Any, options: BatchOptions, drop_last: bool = True) -> DataLoader[Any]:
    if isinstance(data, DataLoader):
        for name, value in {"batch_size": data.batch_size, "loader_workers": data.num_workers}.items():
            if getattr(options, name) not in (None, value):
                raise UserError(f"got {name}={getattr(options, name)}, expected the DataLoader's {value}; remove one")
        return data
    if not isinstance(data, IterableDataset) and not (hasattr(data, "__getitem__") and hasattr(data, "__len__")):
        raise UserError(f"{origin}: got {type(data).__name__}, expected a Dataset or a DataLoader")
    return DataLoader(data, options.batch_size or 16, num_workers=options.loader_workers or 0, drop_last=drop_last)
