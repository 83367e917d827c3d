"""`worker.batches`: the built-in trainer's sample order, for batches of any structure and without conversions."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_all_only, tree_leaves, tree_map, tree_map_only
from torch.utils.data import DataLoader, IterableDataset

from gosgd.configs.schema_base import Config, Field
from gosgd.gossip.communication.recorder import Recorder
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers.data.augmentation import Augment, Crops
from gosgd.trainers.data.base import Batches, BatchWithPosition, TrainSamples
from gosgd.trainers.data.batch import supports_pinned_memory
from gosgd.trainers.data.custom.custom_dataloader import has_standard_sampler, loader_batches
from gosgd.trainers.data.custom.custom_dataset import dataset_labels
from gosgd.trainers.data.map_style_dataset import TrainingBatches, load_batches
from gosgd.trainers.data.sampling.loader_process import init_worker
from gosgd.trainers.data.sampling.partitions import AnyPartition, OwnConfig, partition_indices, partition_seed
from gosgd.trainers.data.sampling.sample_order import SampleOrder, SamplerSpec
from gosgd.trainers.data.sampling.samples import DatasetSource
from gosgd.trainers.data.sampling.stratified_split import balanced_subset
from gosgd.trainers.data.shards import fill_batch
from gosgd.trainers.torch_settings.rng_state import preserve_rng_state
from gosgd.utils.errors import UserError

_MANY_BATCHES = 100
"""A step that takes more batches than this, and than an epoch, probably tries to exhaust the iterator."""


class BatchOptions(Config):
    """The options of a custom `data` section that concern training batches."""

    batch_size: int | None = Field(default=None, ge=1)
    loader_workers: int | None = Field(default=None, ge=0)
    train_samples: TrainSamples = None
    partition: AnyPartition | None = None
    shard: bool = True


class _RawSource(DatasetSource):
    __getitem__ = DatasetSource.collated


class LoopBatches(Iterator[Any]):
    """Yields this process's part of a worker's batches on its device, and counts the worker's samples.

    Args:
        index: how many such iterators the loop has created before. Each has its own sample order.
    """

    def __init__(
        self, data: Any, options: BatchOptions, spec: SamplerSpec, index: int, device: torch.device, shard: Shard
    ) -> None:
        self._options, self._device, self._shard = options, device, shard
        self.samples = 0
        self.recorder = Recorder()
        self.is_partitioned = options.partition is not None
        self.partitioning = "all samples"  # which a resumed job must keep
        self._loader = loader = _as_loader(data, options)
        self._batch_size = getattr(loader.batch_sampler, "batch_size", options.batch_size) or 0
        if self._batch_size % shard.count:
            raise UserError(
                f"got batch_size {self._batch_size}, expected a multiple of train.replicate = {shard.count}"
            )
        if self.is_partitioned:
            spec = spec._replace(sampling="independent")
        order_spec = spec._replace(seed=spec.seed + (index << 31))
        if has_standard_sampler(loader):
            self._source = self._select_samples(spec)
            steps = SampleOrder(len(self._source), self._batch_size, order_spec).steps
            self.stream = Batches(self._read_samples, order_spec, steps, self._batch_size)
        elif options.train_samples or not isinstance(options.partition, OwnConfig | None):
            raise UserError(
                "got partition or train_samples for data that controls its own sampling, expected a map-style Dataset"
            )
        else:
            should_shard = options.shard and not self.is_partitioned
            pin_memory = loader.pin_memory and supports_pinned_memory(device)
            self.stream = loader_batches(
                loader, self._batch_size or 1, order_spec, should_shard, pin_memory, self._split
            )
        self.drawn_in_step = 0
        self._step_limit = max(_MANY_BATCHES, self.stream.state_dict()["steps_per_epoch"] or _MANY_BATCHES**2)

    def start(self, generation: int) -> None:
        """Call this before the first step. Each restart of a worker has its own sample order."""
        self.samples = 0
        self.stream.load_state_dict(self.stream.state_dict() | {"incarnation": generation})

    def __next__(self) -> Any:
        is_prefetching = threading.current_thread() is not threading.main_thread()
        with contextlib.nullcontext() if is_prefetching else self.recorder.during("data"):
            return self._load_next()

    def _load_next(self) -> Any:
        batch = next(self.stream)
        self.samples += self._batch_size
        self.drawn_in_step += 1
        if self.drawn_in_step == self._step_limit + 1:
            logging.getLogger("gosgd").warning(
                "one step has taken %d batches from worker.batches, which never ends; if you iterate over it, call"
                " next(batches) in each step instead",
                self.drawn_in_step,
            )
        if self._device.type == "cpu":
            return batch
        if hasattr(batch, "to"):  # such as a `BatchEncoding` of transformers
            return batch.to(self._device, non_blocking=True)
        return tree_map_only(Tensor, lambda tensor: tensor.to(self._device, non_blocking=True), batch)

    def _select_samples(self, spec: SamplerSpec) -> Any:
        loader, partition = self._loader, self._options.partition
        whole_set = _RawSource(
            loader.dataset,
            dataset_labels(loader.dataset),
            loader.collate_fn,
            loader.worker_init_fn,
            has_loader_workers=loader.num_workers > 0,
        )
        source = balanced_subset(whole_set, self._options.train_samples)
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
        return source.subset(fill_batch(shards[spec.rank], self._batch_size))

    def _read_samples(self, spec: SamplerSpec, epoch: int, position: int) -> Iterator[BatchWithPosition]:
        loader, source = self._loader, self._source
        order = SampleOrder(len(source), self._batch_size, spec)
        size = self._batch_size // self._shard.count
        part = range(self._shard.index * size, (self._shard.index + 1) * size)
        with preserve_rng_state():  # a random transform must not draw more often after a resume
            pin_memory = supports_pinned_memory(self._device) and tree_all_only(Tensor, lambda x: x.is_cpu, source[:1])
        batches = load_batches(
            TrainingBatches(source, Crops((), Augment()), order, part),
            order.positions(epoch, position),
            loader.num_workers,
            pin_memory,
            partial(init_worker, loader.worker_init_fn, loader.dataset),
        )
        return zip(order.positions(epoch, position), batches, strict=True)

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


def _as_loader(data: Any, options: BatchOptions) -> DataLoader[Any]:
    if isinstance(data, DataLoader):
        for name, value in {"batch_size": data.batch_size, "loader_workers": data.num_workers}.items():
            if getattr(options, name) not in (None, value):
                raise UserError(f"got {name}={getattr(options, name)}, expected the DataLoader's {value}; remove one")
        return data
    if not isinstance(data, IterableDataset) and not (hasattr(data, "__getitem__") and hasattr(data, "__len__")):
        raise UserError(f"worker.batches: got {type(data).__name__}, expected a Dataset or a DataLoader")
    return DataLoader(data, options.batch_size or 16, num_workers=options.loader_workers or 0, drop_last=True)
