"""Adapter for DataLoaders that control their own sample order, through a custom sampler or an `IterableDataset`."""

from __future__ import annotations

import copy
import logging
import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from gosgd.trainers.data.base import Batches, BatchWithPosition, CustomData, Data
from gosgd.trainers.data.batch import (
    Batch,
    default_task,
    get_targets,
    input_shape,
    is_on_cpu,
    loader_start_method,
    map_input_tensor,
    supports_pinned_memory,
    to_device,
)
from gosgd.trainers.data.custom.class_matching import class_names, label_mapping
from gosgd.trainers.data.custom.iterable_dataset import ShardedIterableDataset, StatefulShardedDataset
from gosgd.trainers.data.custom.loader_position import LoaderPosition
from gosgd.trainers.data.loader_memory import LoaderQueue, bytes_per_sample, collate_and_share
from gosgd.trainers.data.normalization import SAMPLES_FOR_MOMENTS, fit_target_scale, uint8_scaling
from gosgd.trainers.data.preprocessing import Encoding
from gosgd.trainers.data.sampling.evaluation_shard import UNSHARDED, EvaluationShard
from gosgd.trainers.data.sampling.loader_process import init_worker
from gosgd.trainers.data.sampling.sample_order import SamplerSpec, make_rng
from gosgd.trainers.data.sampling.samples import as_batch
from gosgd.trainers.data.summary_line import name_list
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")
_Read = Callable[[DataLoader[Any]], Iterator[Batch]]


def has_standard_sampler(loader: DataLoader[Any]) -> bool:
    """Return whether a loader reads sequentially or with a plain shuffle, so that gosgd can replace its sampler."""
    sampler = getattr(loader.batch_sampler, "sampler", None)  # with `batch_sampler=`, loader.sampler is not used
    return (
        type(loader) is DataLoader
        and not isinstance(loader.dataset, IterableDataset)
        and type(loader.batch_sampler) is BatchSampler
        and (type(sampler) is SequentialSampler or (type(sampler) is RandomSampler and not sampler.replacement))
    )


class LoaderData(Data):
    """Wraps the user's training and test DataLoaders or Datasets. An epoch is one pass over the training loader."""

    def __init__(self, train: Any, test: Any, config: CustomData, encoding: Encoding | None, regression: bool) -> None:
        path, num_classes = config.path, 0 if regression else config.classes or 0
        self._num_label_classes = num_classes
        if test is None:
            raise UserError(
                f"{path}: cannot hold out samples for testing from an IterableDataset or a DataLoader with its own"
                " sampler; return (train, test)"
            )
        if config.train_samples is not None:
            raise UserError(f"{path}: data.train_samples needs a data set with random access (a map-style Dataset)")

        if isinstance(train, DataLoader) and config.loader_workers not in (None, train.num_workers):
            raise UserError(
                f"{path}: got data.loader_workers {config.loader_workers}, but its DataLoader, which controls its own"
                f" sampling, has num_workers {train.num_workers}; remove one of the two settings"
            )

        def make_loader(split: Any, batch_size: int | None, shuffle: bool) -> DataLoader[Any]:
            if isinstance(split, DataLoader):
                return split
            shuffle_option = None if isinstance(split, IterableDataset) else shuffle
            workers = config.loader_workers or 0
            if isinstance(train, DataLoader) and not isinstance(split, IterableDataset):
                workers = train.num_workers  # both may be subsets of one lazily opened file; see `DatasetSource.read`
            return DataLoader(split, batch_size, shuffle_option, num_workers=workers, drop_last=shuffle)

        self._train = make_loader(train, config.batch_size, shuffle=True)
        self._test = make_loader(test, config.eval_batch_size or config.batch_size, shuffle=False)
        first_batch = next(_iter_converted_batches(copy_loader(self._test), num_classes, None, self.input_dtype), None)
        if first_batch is None:
            raise UserError(
                f"{path}: the test loader has no batches; check whether its data set is empty, or smaller than one"
                " batch with drop_last=True"
            )
        self._is_on_cpu = is_on_cpu(first_batch)
        self._sample_bytes = bytes_per_sample(first_batch)
        super().__init__(input_shape(first_batch), num_classes, batch_size=config.batch_size or 1)
        self.task, self._should_shard = default_task(first_batch), config.shard
        if regression:
            target_scale = None if encoding is None else encoding.preprocessing.target_scale
            targets = map(get_targets, self._evaluation(self._train, SAMPLES_FOR_MOMENTS))
            self._use_for_regression(target_scale or fit_target_scale(targets))
        elif self.task == "classification":
            self._check_classes(path, encoding)

    def _check_classes(self, path: str, encoding: Encoding | None) -> None:
        if not self.classes:
            raise UserError(
                f"{path}: cannot count the classes of an iterable dataset or a DataLoader with its own sampler; set"
                " data.classes"
            )
        names = encoding.class_names if encoding and encoding.class_names else class_names(self._train)
        for loader, split_name in ((self._train, "the training set"), (self._test, "the test set")):
            if names and label_mapping(loader, names, split_name) is not None:
                raise UserError(
                    f"{split_name}: got the classes {name_list(class_names(loader))}, expected {name_list(names)}; add"
                    " the missing classes, or renumber the labels with a target_transform"
                )
        if len(names) == self.classes:
            self.class_names = names

    def loader_queues(self) -> tuple[LoaderQueue, LoaderQueue]:
        def describe_queue(loader: DataLoader[Any], num_batches: int | None) -> LoaderQueue:
            batch_size = loader.batch_size or self.batch_size
            samples = num_batches and num_batches * batch_size
            return LoaderQueue(loader.num_workers, batch_size, self._sample_bytes, samples, loader.prefetch_factor or 0)

        return describe_queue(self._train, None), describe_queue(self._test, _num_batches(self._test))

    def _pins_memory(self) -> bool:
        return self._is_on_cpu and supports_pinned_memory(self.device)

    def with_batch_size(self, samples: int) -> Data:
        data = copy.copy(self)
        data.batch_size = samples
        if samples == self.batch_size:
            return data
        if type(self._train.batch_sampler) is not BatchSampler:
            raise UserError(
                f"cannot change the batch size of a DataLoader with custom batching to {samples}; to divide each of"
                f" its batches among the workers, set exchange.batch_size={self.batch_size}"
            )
        data._train = copy.copy(self._train)
        batch_sampler = BatchSampler(self._train.batch_sampler.sampler, samples, self._train.batch_sampler.drop_last)
        vars(data._train).update(batch_size=samples, batch_sampler=batch_sampler)  # DataLoader forbids setting these
        return data

    def _batches(self, reader: SamplerSpec) -> Batches:
        def read(loader: DataLoader[Any]) -> Iterator[Batch]:
            return _iter_converted_batches(loader, self._num_label_classes, self.device, self.input_dtype)

        return loader_batches(self._train, self.batch_size, reader, self._should_shard, self._pins_memory(), read)

    def test_size(self) -> int | None:
        return sequential_size(self._test)

    def _evaluation(
        self, loader: DataLoader[Any], most: int | None = None, shard: EvaluationShard = UNSHARDED
    ) -> Iterator[Batch]:
        num_samples, loader_copy = 0, copy_loader(loader, evaluation=True, pin_memory=self._pins_memory())
        restrict_for_evaluation(loader_copy, most, shard)
        for batch in _iter_converted_batches(loader_copy, self._num_label_classes, self.device, self.input_dtype):
            yield batch
            num_samples += len(get_targets(batch))
            if most is not None and num_samples >= most:
                return


def sequential_size(loader: DataLoader[Any]) -> int | None:
    """Return the number of samples if the sampler is sequential, else None: other samplers may depend on the rank."""
    batch_sampler: Any = loader.batch_sampler
    is_in_order = type(batch_sampler) is BatchSampler and type(batch_sampler.sampler) is SequentialSampler
    return len(batch_sampler.sampler) if is_in_order else None


def restrict_for_evaluation(loader_copy: DataLoader[Any], most: int | None, shard: EvaluationShard) -> None:
    """Let the result of `copy_loader` yield only this shard of the batches that contain the first `most` samples."""
    _reseed_loader(loader_copy, 0, 0)  # keeps the evaluation order fixed and leaves the global RNG untouched
    if shard.workers > 1:
        sampler: Any = loader_copy.batch_sampler
        batches = list(sampler)[: None if most is None else math.ceil(most / sampler.batch_size)]
        vars(loader_copy)["batch_sampler"] = batches[shard.of(len(batches))]


def loader_batches(
    source: DataLoader[Any],
    batch_size: int,
    reader: SamplerSpec,
    should_shard: bool,
    pin_memory: bool,
    read: _Read,
    saved: LoaderPosition | None = None,
) -> Batches:
    """Return the endless batches of a loader. `read` makes one pass over it, which `saved` can resume."""
    is_iterable, world_size = isinstance(source.dataset, IterableDataset), reader.world_size
    if reader.sampling == "sharded" and world_size > 1 and not is_iterable:
        raise UserError(
            "train.sampling 'sharded' needs a data set with random access, but this loader controls its own"
            " sampling; return a map-style Dataset, split by rank in your loader, or use 'independent'"
        )
    shard = (reader.rank % world_size, world_size) if should_shard else (0, 1)
    if is_iterable and should_shard and world_size > 1 and reader.rank == reader.incarnation == 0:
        _log.info(
            "%s is split among %d workers: worker r takes samples r, r + %d, ..., and the other parts in later"
            " epochs (set data.shard=false if it already shards itself by rank)",
            *(type(source.dataset).__name__, world_size, world_size),
        )
    # Use the length of the last, smallest shard, so that all workers have the same epoch length.
    epoch_steps = _num_batches(copy_loader(source, (shard[1] - 1, shard[1])))
    return Batches(
        partial(_iter_training_batches, source, pin_memory, read, shard, saved),
        reader,
        epoch_steps,
        batch_size,
        shard[1],
    )


def _iter_training_batches(
    source: DataLoader[Any],
    pin_memory: bool,
    read: _Read,
    shard: tuple[int, int],
    saved: LoaderPosition | None,
    reader: SamplerSpec,
    epoch: int,
    position: int,
) -> Iterator[BatchWithPosition]:
    """Iterate over the loader repeatedly, and seed all its generators before each pass.

    To resume mid-epoch without `saved`, the first `position` batches are loaded and discarded. This reproduces the
    original order unless the loader draws from a global RNG in the training process.
    """
    index, num_shards = shard
    rotate_shards, loader = num_shards > 1 and isinstance(source.dataset, IterableDataset), None
    while True:
        # Switch to the next shard every epoch, so that the data of a fast worker is not oversampled.
        if loader is None or rotate_shards:
            loader = copy_loader(source, ((index + epoch) % num_shards, num_shards), pin_memory=pin_memory)
        generator = make_rng(reader.seed, reader.rank, reader.incarnation, epoch)
        _reseed_loader(loader, int(generator.integers(2**63)), epoch)
        batches, num_batches = (read(loader), 0) if saved is None else saved.begin_pass(loader, read, position)
        for batch in batches:
            num_batches += 1
            if num_batches > position:
                yield (epoch, num_batches - 1), batch
        if not num_batches:
            raise UserError(
                "the training loader has no batches; check that its data set has at least one full batch for each"
                " worker, and can be iterated more than once"
            )
        epoch, position = epoch + 1, max(0, position - num_batches)


def copy_loader(
    loader: DataLoader[Any], shard: tuple[int, int] = (0, 1), *, evaluation: bool = False, pin_memory: bool = False
) -> DataLoader[Any]:
    """Copy a loader, giving the copy independent samplers and DataLoader workers.

    Args:
        shard: (shard index, number of shards) for splitting an `IterableDataset`.
        evaluation: whether to include an incomplete last batch.
        pin_memory: replaces the loader's setting, so that merely inspecting a batch does not initialize CUDA.
    """
    loader_copy = copy.copy(loader)
    sampler, batch_sampler = copy.copy(loader.sampler), copy.copy(loader.batch_sampler)
    drop_last = loader.drop_last and not evaluation
    if isinstance(batch_sampler, BatchSampler):
        inner_sampler: Any = getattr(batch_sampler, "sampler", None)  # BatchSampler subclasses may not set it
        batch_sampler.sampler = sampler if inner_sampler is loader.sampler else copy.copy(inner_sampler)
        batch_sampler.drop_last = getattr(batch_sampler, "drop_last", False) and not evaluation
    # DataLoader does not allow assignments to most of these attributes.
    attributes = vars(loader_copy)
    attributes |= {"sampler": sampler, "batch_sampler": batch_sampler, "drop_last": drop_last, "_iterator": None}
    attributes["pin_memory"] = pin_memory
    attributes["collate_fn"] = partial(collate_and_share, loader.collate_fn)
    attributes["worker_init_fn"] = partial(init_worker, loader.worker_init_fn, loader.dataset)
    if isinstance(loader.dataset, IterableDataset):
        is_stateful = hasattr(loader.dataset, "state_dict") and hasattr(loader.dataset, "load_state_dict")
        shard_class = StatefulShardedDataset if is_stateful else ShardedIterableDataset
        attributes["dataset"] = shard_class(loader.dataset, *shard, has_init_fn=loader.worker_init_fn is not None)
    if loader.multiprocessing_context is None and (start_method := loader_start_method(loader.num_workers)):
        loader_copy.multiprocessing_context = start_method
    return loader_copy


def _reseed_loader(loader: DataLoader[Any], seed: int, epoch: int) -> None:
    """Seed all of a loader's generators, and call `set_epoch` on its samplers and dataset where available."""
    generator = torch.Generator().manual_seed(seed)
    loader.generator = generator
    samplers: list[Any] = [loader.sampler, loader.batch_sampler, getattr(loader.batch_sampler, "sampler", None)]
    for component in samplers:
        if hasattr(component, "generator"):
            component.generator = generator
    dataset: Any = loader.dataset.dataset if isinstance(loader.dataset, ShardedIterableDataset) else loader.dataset
    for component in (*samplers, dataset):
        if hasattr(component, "set_epoch"):
            component.set_epoch(epoch)


def _num_batches(loader: DataLoader[Any]) -> int | None:
    try:
        return len(loader)
    except TypeError:
        return None


def _iter_converted_batches(
    loader: DataLoader[Any], classes: int, device: torch.device | None, dtype: torch.dtype
) -> Iterator[Batch]:
    """Yield one pass of validated, dtype-converted batches, moved to `device` unless it is None."""
    dataset = loader.dataset.dataset if isinstance(loader.dataset, ShardedIterableDataset) else loader.dataset
    for raw_batch in loader:
        batch = as_batch(raw_batch, type(dataset).__name__, classes)
        if device is not None:
            batch = to_device(batch, device)
        yield map_input_tensor(lambda x: uint8_scaling(x)(x, dtype), batch)
