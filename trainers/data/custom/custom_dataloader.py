"""Adapter for DataLoaders that control their own sample order, through a custom sampler or an `IterableDataset`."""

import copy
import logging
import math
from collections.abc import Callable, Iterator, Sized
from dataclasses import dataclass
from functools import partial
from itertools import cycle, islice
from typing import Any

import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    default_collate,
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
    map_tensors,
    supports_pinned_memory,
    tensors_of,
    to_device,
)
from gosgd.trainers.data.custom.class_matching import class_names, label_mapping
from gosgd.trainers.data.loader_memory import LoaderQueue, bytes_per_sample, collate_and_share
from gosgd.trainers.data.normalization import SAMPLES_FOR_MOMENTS, fit_target_scale, uint8_scaling
from gosgd.trainers.data.preprocessing import Encoding
from gosgd.trainers.data.sampling.evaluation_shard import UNSHARDED, EvaluationShard
from gosgd.trainers.data.sampling.iterable_dataset import ShardedIterableDataset, StatefulShardedDataset
from gosgd.trainers.data.sampling.loader_position import LoaderPosition
from gosgd.trainers.data.sampling.loader_process import init_worker
from gosgd.trainers.data.sampling.sample_order import SamplerSpec, make_rng
from gosgd.trainers.data.sampling.samples import DatasetSource, as_batch
from gosgd.trainers.data.sampling.split_sampler import SplitSampler, iterate_with_own_rng
from gosgd.trainers.data.summary_line import name_list
from gosgd.trainers.data.training_digest import Digest, training_digest
from gosgd.trainers.torch_settings.rng_state import preserve_rng_state, seed_cpu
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
    """Wraps the user's training and test DataLoaders or Datasets."""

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
        self._is_plain_stream = isinstance(train, IterableDataset)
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
        loader = padded_loader(self._train) if self._is_plain_stream and reader.sampling == "once" else self._train
        identity = [reader.rank, reader.world_size, self.batch_size]
        position = LoaderPosition(loader, identity, has_shared_order=self._should_shard)
        convert = partial(_convert, loader, self._num_label_classes, self.device, self.input_dtype)
        batches = loader_batches(
            loader, self.batch_size, reader, self._should_shard, self._pins_memory(), iter, position, convert
        )
        batches.loader_position = position
        if reader.is_distributed and self._should_shard and not batches.splits_data and draws_whole_set(loader):
            batches.job_epoch = batches.steps_per_epoch / reader.world_size
        return batches

    def training_digest(self) -> Digest | None:
        source = indexed_source(self._train) if self._should_shard else None
        return None if source is None else training_digest(source)

    def test_size(self) -> int | None:
        return sequential_size(self._test)

    def _evaluation(
        self, loader: DataLoader[Any], most: int | None = None, shard: EvaluationShard = UNSHARDED
    ) -> Iterator[Batch]:
        num_samples, loader_copy = 0, copy_loader(loader, evaluation=True, pin_memory=self._pins_memory())
        restrict_for_evaluation(loader_copy, most, shard)
        for batch in _iter_converted_batches(loader_copy, self._num_label_classes, self.device, self.input_dtype):
            size = len(get_targets(batch))
            if most is not None and num_samples + size >= most:
                yield _first_rows(batch, most - num_samples)
                return
            yield batch
            num_samples += size


def _first_rows(batch: Batch, rows: int) -> Batch:
    """Shorten a batch, unless it has a tensor whose rows are not its samples, such as the edges of a graph."""
    size = len(get_targets(batch))
    has_row_per_sample = all(tensor.shape[:1] == (size,) for tensor in tensors_of(batch))
    return map_tensors(lambda tensor: tensor[:rows], batch) if has_row_per_sample else batch


def sequential_size(loader: DataLoader[Any]) -> int | None:
    """Return the number of samples if the sampler is sequential, else None: other samplers may depend on the rank."""
    batch_sampler: Any = loader.batch_sampler
    is_in_order = type(batch_sampler) is BatchSampler and type(batch_sampler.sampler) is SequentialSampler
    return len(batch_sampler.sampler) if is_in_order else None


def restrict_for_evaluation(loader_copy: DataLoader[Any], most: int | None, shard: EvaluationShard) -> None:
    """Let the result of `copy_loader` yield only this shard of the batches of the first `most` samples."""
    _reseed_loader(loader_copy, 0, 0)  # keeps the evaluation order fixed and leaves the global RNG untouched
    if shard.workers > 1:
        sampler: Any = loader_copy.batch_sampler
        batches = list(BatchSampler(range(len(sampler.sampler))[:most], sampler.batch_size, sampler.drop_last))
        vars(loader_copy)["batch_sampler"] = batches[shard.of(len(batches))]


def indexed_source(loader: DataLoader[Any]) -> DatasetSource | None:
    """Return the samples of a loader with its own sampler, if that is known to draw them by their numbers."""
    if not isinstance(sampler_of(loader), DistributedSampler | RandomSampler | SequentialSampler):
        return None
    if isinstance(loader.dataset, IterableDataset) or not isinstance(loader.dataset, Sized):
        return None
    return DatasetSource(
        loader.dataset, worker_init_fn=loader.worker_init_fn, has_loader_workers=loader.num_workers > 0
    )


def sampler_of(loader: DataLoader[Any]) -> Any:
    """Return the sampler of single indices, or None if a custom batch sampler has none."""
    return loader.sampler if loader.batch_sampler is None else getattr(loader.batch_sampler, "sampler", None)


def draws_whole_set(loader: Any) -> bool:
    """Return whether a sampler yields as many samples as its data set has, unlike one that splits them by rank."""
    if isinstance(loader.dataset, IterableDataset) or not isinstance(loader.dataset, Sized) or not _num_batches(loader):
        return False
    if isinstance(sampler := sampler_of(loader), Sized):
        return len(sampler) >= len(loader.dataset)
    with preserve_rng_state():  # batches of varying size, of which the last may be dropped
        batch_sampler = copy.deepcopy(loader.batch_sampler, {id(loader.dataset): loader.dataset})  # with its own RNG
        sizes = list(map(len, islice(batch_sampler, len(loader))))
    return sum(sizes) + max(sizes) > len(loader.dataset)


def _samplers(loader: DataLoader[Any]) -> list[Any]:
    return [loader.sampler, loader.batch_sampler, getattr(loader.batch_sampler, "sampler", None)]


def _can_split(loader: Any) -> bool:
    """Return whether a sampler yields each sample once, and has no state that a `SplitSampler` would hide."""
    if any(getattr(one, "replacement", False) or hasattr(one, "state_dict") for one in _samplers(loader)):
        return False
    sampler = sampler_of(loader)
    return draws_whole_set(loader) and not (isinstance(sampler, Sized) and len(sampler) > len(loader.dataset))


def _split_loader(loader: DataLoader[Any], count: int) -> tuple[DataLoader[Any], SplitSampler]:
    name = "sampler" if loader.batch_sampler is None else "batch_sampler"
    part, sampler = copy.copy(loader), SplitSampler(getattr(loader, name), count)
    vars(part)[name] = sampler
    return part, sampler


def padded_loader(loader: DataLoader[Any]) -> DataLoader[Any]:
    """Return a loader of the same stream whose last batch is filled by repeating its samples."""
    size: int = loader.batch_sampler.batch_size  # type: ignore[union-attr]
    return DataLoader(loader.dataset, size, num_workers=loader.num_workers, collate_fn=partial(_collate_padded, size))


def _collate_padded(size: int, samples: list[Any]) -> Any:
    return default_collate(list(islice(cycle(samples), size)))


def loader_batches(
    source: DataLoader[Any],
    batch_size: int,
    reader: SamplerSpec,
    should_shard: bool,
    pin_memory: bool,
    read: _Read,
    saved: LoaderPosition,
    convert: Callable[[Any], Batch] = lambda batch: batch,
) -> Batches:
    """Return the endless batches of a loader. `read` makes one pass over it, which `saved` can resume."""
    is_iterable, world_size = isinstance(source.dataset, IterableDataset), reader.world_size
    if reader.sampling == "sharded" and world_size > 1 and not is_iterable:
        raise UserError(
            "train.sampling 'sharded' needs a data set with random access, but this loader controls its own"
            " sampling; return a map-style Dataset, split by rank in your loader, or remove train.sampling"
        )
    shard = (reader.rank % world_size, world_size) if should_shard else (0, 1)
    if is_iterable and should_shard and world_size > 1 and reader.rank == reader.incarnation == 0:
        _log.info(
            "%s is split among %d workers: worker r takes samples r, r + %d, ..., and the other parts in later"
            " epochs (set data.shard=false if it already shards itself by rank)",
            *(type(source.dataset).__name__, world_size, world_size),
        )
    splits_sampler = reader.sampling == "once" and shard[1] > 1 and _can_split(source)
    if splits_sampler:
        epoch_steps = _padded_length(_split_loader(source, shard[1])[0], reader.batches_per_step)
    elif reader.sampling == "once":
        epoch_steps = _padded_length(copy_loader(source, (0, shard[1])), reader.batches_per_step)
    else:  # the length of the last, smallest shard, so that all workers have the same epoch length
        epoch_steps = _num_batches(copy_loader(source, (shard[1] - 1, shard[1])))
    length = epoch_steps if reader.sampling == "once" else None
    passes = _Passes(source, pin_memory, read, shard, saved, length, splits_sampler)

    def start(reader: SamplerSpec, epoch: int, position: int) -> Iterator[BatchWithPosition]:
        return ((at, convert(batch)) for at, batch in passes.batches(reader, epoch, position))

    batches = Batches(start, reader, epoch_steps, batch_size, shard[1])
    batches.splits_data = splits_sampler
    is_split_by_user = isinstance(sampler := sampler_of(source), DistributedSampler) and sampler.num_replicas > 1
    batches.needs_same_data = splits_sampler or is_split_by_user
    return batches


def _padded_length(loader: DataLoader[Any], batches_per_step: int) -> int | None:
    """Return the number of batches of the whole steps that cover one pass."""
    if (batches := _num_batches(loader)) is None:
        return None
    if isinstance(loader.dataset, ShardedIterableDataset) and loader.num_workers and loader.batch_size:
        # Each DataLoader worker has its own last batch.
        shares = [len(range(first, len(loader.dataset), loader.num_workers)) for first in range(loader.num_workers)]
        batches = sum((math.floor if loader.drop_last else math.ceil)(share / loader.batch_size) for share in shares)
    return math.ceil(batches / batches_per_step) * batches_per_step


@dataclass(frozen=True)
class _Passes:
    """Iterates over a loader repeatedly, and seeds all its generators before each pass.

    Attributes:
        length: a pass that falls short of it by at most one step repeats a batch, so that it ends with the epoch.
        splits_sampler: whether each reader takes only its share of the sampler's batches.
    """

    source: DataLoader[Any]
    pin_memory: bool
    read: _Read
    shard: tuple[int, int]
    saved: LoaderPosition
    length: int | None
    splits_sampler: bool

    def batches(self, reader: SamplerSpec, epoch: int, position: int) -> Iterator[BatchWithPosition]:
        index, num_shards = self.shard
        is_stream = isinstance(self.source.dataset, IterableDataset)
        is_split = is_stream and num_shards > 1
        has_own_rng = is_stream and reader.sampling == "once"
        first_digest = torch.tensor(-1, device="cpu").share_memory_() if is_split else None  # type: ignore[no-untyped-call]
        loader = whole = copy_loader(self.source, pin_memory=self.pin_memory)
        _skip_passes(whole, epoch)
        if self.splits_sampler:
            loader, sampler = _split_loader(whole, num_shards)
        while True:
            # Switch to the next shard every epoch, so that the data of a fast worker is not oversampled.
            if is_split:
                loader = copy_loader(
                    self.source, ((index + epoch) % num_shards, num_shards), pin_memory=self.pin_memory
                )
            # Shards are disjoint only if a stream that shuffles itself does so in the same way on all workers.
            key = (0, 0) if is_split and has_own_rng else (reader.rank, reader.incarnation)
            seed = int(make_rng(reader.seed, *key, epoch).integers(2**63))
            _reseed_loader(loader, seed, epoch)
            if self.splits_sampler:  # only the order is shared, and not the seeds of the DataLoader workers
                sampler.index = (index + epoch) % num_shards
                sampler.seed = int(make_rng(reader.seed, 0, 0, epoch, 0).integers(2**63))
                _reseed_loader(whole, sampler.seed, epoch)
            if isinstance(loader.dataset, ShardedIterableDataset):
                loader.dataset.first_digest = first_digest
            read = partial(_read_with_own_rng, self.read, seed) if has_own_rng else self.read
            batches, num_batches = self.saved.begin_pass(loader, read, position)
            for batch in self._padded(batches, num_batches, partial(read, loader), reader.batches_per_step):
                if first_digest is not None and first_digest >= 0:
                    self.saved.compare_first_sample(epoch, seed, int(first_digest))
                first_digest = None
                num_batches += 1
                if num_batches > position:
                    yield (epoch, num_batches - 1), batch
            if not num_batches:
                raise UserError(
                    "the training loader has no batches; check that its data set has at least one full batch for each"
                    " worker, and can be iterated more than once"
                )
            epoch, position = epoch + 1, max(0, position - num_batches)

    def _padded(
        self, batches: Iterator[Any], count: int, read_again: Callable[[], Iterator[Any]], most: int
    ) -> Iterator[Any]:
        """Yield the rest of a pass, of which `count` batches are over, and then at most `most` repetitions."""
        if self.length is None:
            yield from batches
            return
        last = []
        for batch in batches:
            count += 1
            if self.length - most <= count < self.length:
                last = [copy.deepcopy(batch)]  # the loop may change it in place
            yield batch
        if 0 < self.length - count <= most:
            for batch in last or islice(read_again(), 1):
                yield from (copy.deepcopy(batch) for _ in range(self.length - count))


def _read_with_own_rng(read: _Read, seed: int, loader: DataLoader[Any]) -> Iterator[Any]:
    return iterate_with_own_rng(partial(read, loader), seed)


def _skip_passes(loader: DataLoader[Any], passes: int) -> None:
    """Advance a sampler whose order depends on its earlier passes, as with a random generator of its own."""
    if any(hasattr(one, name) for one in _samplers(loader) for name in ("set_epoch", "generator", "state_dict")):
        return
    previous = None
    for _ in range(0 if isinstance(loader.dataset, IterableDataset) else passes):
        with preserve_rng_state():
            seed_cpu(0)
            order = repr(list(loader.sampler if loader.batch_sampler is None else loader.batch_sampler))
        if order == previous:
            return
        previous = order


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
    for component in _samplers(loader):
        if hasattr(component, "generator"):
            component.generator = generator
    dataset: Any = loader.dataset.dataset if isinstance(loader.dataset, ShardedIterableDataset) else loader.dataset
    for component in (*_samplers(loader), dataset):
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
    """Return one pass of validated, dtype-converted batches, moved to `device` unless it is None."""
    return map(partial(_convert, loader, classes, device, dtype), loader)


def _convert(
    loader: DataLoader[Any], classes: int, device: torch.device | None, dtype: torch.dtype, raw_batch: Any
) -> Batch:
    dataset = loader.dataset.dataset if isinstance(loader.dataset, ShardedIterableDataset) else loader.dataset
    batch = as_batch(raw_batch, type(dataset).__name__, classes)
    if device is not None:
        batch = to_device(batch, device)
    return map_input_tensor(lambda x: uint8_scaling(x)(x, dtype), batch)
