"""Training and test batches of data sets with random access: order, augmentation and normalization."""

import copy
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import tee
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader, default_collate, get_worker_info

from gosgd.trainers.data.augmentation import Augment, Crops, RandomCrops
from gosgd.trainers.data.base import Batches, BatchWithPosition, Data, DataConfig, ImageConfig
from gosgd.trainers.data.batch import (
    Batch,
    default_task,
    get_inputs,
    get_targets,
    input_shape,
    is_on_cpu,
    loader_start_method,
    map_input_tensor,
    supports_pinned_memory,
    to_device,
)
from gosgd.trainers.data.batch_parts import BatchSliceKey, BatchSliceLoader
from gosgd.trainers.data.images.image_dataset import ImageFiles
from gosgd.trainers.data.images.resized_crops import resized_crops
from gosgd.trainers.data.imputation import feature_means, impute
from gosgd.trainers.data.loader_memory import LoaderQueue, bytes_per_sample, collate_and_share
from gosgd.trainers.data.normalization import (
    SAMPLES_FOR_MOMENTS,
    GivenStatistics,
    fit_target_scale,
    image_scaling,
    normalization_statistics,
    normalized_table,
)
from gosgd.trainers.data.preprocessing import ImageFormat, Preprocessing
from gosgd.trainers.data.sampling.evaluation_shard import UNSHARDED, EvaluationShard
from gosgd.trainers.data.sampling.loader_process import init_worker
from gosgd.trainers.data.sampling.partitions import IntArray
from gosgd.trainers.data.sampling.sample_order import SampleOrder, SamplerSpec, Sampling, sample_order
from gosgd.trainers.data.sampling.samples import (
    GPU_SAMPLES_PROBLEM,
    DatasetSource,
    RawData,
    SampleSource,
    TensorSource,
    check_classes,
    class_labels,
)
from gosgd.trainers.data.sampling.stratified_split import balanced_subset, split_off
from gosgd.trainers.data.summary_line import pluralize, validation_note
from gosgd.trainers.data.training_digest import Digest, training_digest
from gosgd.trainers.torch_settings.rng_state import seed_cpu
from gosgd.utils.errors import UserError


class MapStyleData(Data):
    """Shuffles, augments, normalizes and batches a map-style (random-access) dataset.

    Pass a trained model's preprocessing as `fitted` to reuse its mean and std instead of computing new ones.
    """

    def __init__(
        self, raw: RawData, config: DataConfig, fitted: Preprocessing | None = None, regression: bool = False
    ) -> None:
        if config.held_out == "validation" and not raw.is_validation:
            raw = _with_validation_split(raw, config)
        train, test = balanced_subset(raw.train, config.train_samples), raw.test
        for split, name in ((train, "training"), (test, "test")):
            if not len(split):
                raise UserError(f"the {name} set is empty")
            if (labels := class_labels(split)) is not None:
                check_classes(labels, raw.classes, f"the {name} set")
        first_samples = train[:1], test[:1]
        shape, test_shape = map(input_shape, first_samples)
        self._is_on_cpu = is_on_cpu(first_samples)
        # A custom collate_fn may pad each batch to a different shape.
        fixed_shape = not isinstance(train, DatasetSource) or train.collate is default_collate
        if fixed_shape and test_shape != shape:
            raise UserError(f"got test samples of shape {list(test_shape)}, expected {list(shape)} as in training")
        augment = config.augment if isinstance(config, ImageConfig) else Augment()
        self._crops = Crops(shape, augment)
        super().__init__(self._crops.shape, raw.classes, batch_size=config.batch_size)
        has_float_targets = train.labels is not None and train.labels.is_floating_point()
        if has_float_targets and config.balanced:
            raise UserError("data.balanced needs classes, but the target is numeric; set data.balanced to false")
        self.task = "regression" if has_float_targets else default_task(train[:1])
        self.summary = raw.summary
        self.warnings = raw.warnings
        self.class_names = raw.class_names
        self.feature_names = raw.feature_names
        self._eval_batch_size = config.eval_batch_size
        self.loader_workers = raw.loader_workers if config.loader_workers is None else config.loader_workers
        if self.loader_workers and not self._is_on_cpu:
            raise UserError(f"got {pluralize(self.loader_workers, 'DataLoader worker')} {GPU_SAMPLES_PROBLEM}")
        self._stratify_labels = train.labels.numpy() if config.balanced and train.labels is not None else None
        self.preprocessing = _fit_preprocessing(raw, train, shape if fixed_shape else (), config, augment, fitted)
        if fitted is None and isinstance(config.normalize, GivenStatistics):
            self.warnings = [*self.warnings, *config.normalize.warnings(self.shape[-1])]
        self._scaling = image_scaling(self.preprocessing)
        train, test = (normalized_table(split, self.preprocessing) for split in (train, test))
        self._train, self._test = train.padded(augment.padding), test.padded(augment.padding)
        if fitted is not None and fitted.target_scale is not None:
            self._use_for_regression(fitted.target_scale)
        elif regression:
            sampled_targets = map(get_targets, self._evaluation(train, SAMPLES_FOR_MOMENTS))
            self._use_for_regression(fit_target_scale(sampled_targets if train.labels is None else [train.labels]))
        elif has_float_targets:  # torch's losses need targets in the model's dtype
            self._train, self._test = (TensorSource(src.x, src.labels.float()) for src in (self._train, self._test))

    def to(self, device: torch.device | str) -> MapStyleData:
        """Move in-memory samples to `device`. Training samples stay on the CPU if DataLoader workers read them."""
        super().to(device)
        self._scaling, self._test = self._scaling.to(self.device), self._test.to(self.device)
        if not self.loader_workers:
            self._train = self._train.to(self.device)
        return self

    @property
    def is_in_memory(self) -> bool:
        """Whether all samples are in tensors, instead of being read for each batch."""
        return isinstance(self._train, TensorSource) and isinstance(self._test, TensorSource)

    def loader_queues(self) -> tuple[LoaderQueue, LoaderQueue]:
        if not self.loader_workers:
            return super().loader_queues()
        train_queue = LoaderQueue(self.loader_workers, self.batch_size, bytes_per_sample(self._train[:8]))
        if isinstance(self._test, TensorSource):
            return train_queue, LoaderQueue()
        return train_queue, train_queue._replace(batch_size=self._eval_batch_size, samples=len(self._test))

    def train_size(self) -> int:
        return len(self._train)

    def training_digest(self) -> Digest:
        return training_digest(self._train)

    def train_labels(self) -> IntArray | None:
        labels = class_labels(self._train)
        return None if labels is None else labels.cpu().numpy()

    def subset(self, indices: IntArray) -> MapStyleData:
        data = copy.copy(self)
        data._train = self._train.subset(indices)
        data._stratify_labels = None if self._stratify_labels is None else self._stratify_labels[indices]
        return data

    def _batches(self, reader: SamplerSpec) -> Batches:
        steps = self._sample_order(reader).steps
        batches = Batches(self._iter_training_batches, reader, steps, self.batch_size, is_indexed=True)
        # Let a process decode only its own rows of a batch of image files. A user's Dataset always loads whole batches,
        # because the results of its random transforms would otherwise depend on how the batch is divided.
        if isinstance(self._train, DatasetSource) and isinstance(self._train.dataset, ImageFiles):
            batches.make_slice_iterator = self._iter_training_batches
        return batches

    def _sample_order(self, sampler_spec: SamplerSpec) -> SampleOrder:
        return sample_order(len(self._train), self.batch_size, sampler_spec, self._stratify_labels)

    def _iter_training_batches(
        self, reader: SamplerSpec, epoch: int, position: int, part: range | None = None
    ) -> Iterator[BatchWithPosition]:
        order = self._sample_order(reader)
        batches = TrainingBatches(self._train, self._crops, order, part)
        positions, keys = tee(reader.positions(order.steps, epoch, position))
        raw_batches = self._load_to_device(self._train, batches, keys, self.loader_workers)
        for batch_position, raw_batch in zip(positions, raw_batches, strict=True):
            yield batch_position, map_input_tensor(self._scale, raw_batch)

    def batch_parts(self, seed: int, sampling: Sampling = "independent") -> BatchSliceLoader | None:
        """Return a loader that reads only a worker's rows of each global batch; None if the data is already in RAM."""
        if not isinstance(self._train, DatasetSource):
            return None
        reader = SamplerSpec(0, 1, seed, sampling="independent" if sampling == "sharded" else sampling)
        batches = TrainingBatchSlices(self._train, self._crops, self._sample_order(reader))

        def prefetch_slices(keys: Iterator[BatchSliceKey]) -> Iterator[Batch]:
            for raw_batch in self._load_to_device(self._train, batches, keys, self.loader_workers):
                yield map_input_tensor(self._scale, raw_batch)

        def load_slice(key: BatchSliceKey) -> Batch:
            return map_input_tensor(
                self._scale, to_device(self._train.read(partial(batches.__getitem__, key)), self.device)
            )

        return BatchSliceLoader(self.batch_size, load_slice, prefetch_slices if self.loader_workers else None)

    def _evaluation(
        self, source: SampleSource, most: int | None = None, shard: EvaluationShard = UNSHARDED
    ) -> Iterator[Batch]:
        batch_size, workers = self._eval_batch_size, 0 if isinstance(source, TensorSource) else self.loader_workers
        num_samples = len(source) if most is None else min(most, len(source))
        shard_range = shard.of(num_samples)
        batch_slices = [
            slice(start, min(start + batch_size, shard_range.stop))
            for start in range(shard_range.start, shard_range.stop, batch_size)
        ]
        batch_keys: Sequence[Tensor | slice] = batch_slices
        if num_samples < len(source):
            sample_indices = torch.arange(num_samples, device=source.device) * len(source) // num_samples
            batch_keys = [sample_indices[batch_range] for batch_range in batch_slices]
        for raw_batch in self._load_to_device(source, source, batch_keys, workers):
            yield map_input_tensor(self._eval_transform, raw_batch)

    def _scale(self, raw_inputs: Tensor) -> Tensor:
        return self._scaling(raw_inputs, self.input_dtype)

    def _eval_transform(self, raw_inputs: Tensor) -> Tensor:
        return self._scale(self._crops.centre(raw_inputs)).contiguous()

    def example(self) -> Batch:
        return map_input_tensor(self._eval_transform, to_device(self._test[:2], self.device))

    def image_files(self) -> list[ImageFiles]:
        """Return the distinct `ImageFiles` datasets behind the training and test splits."""
        datasets = [source.dataset for source in (self._train, self._test) if isinstance(source, DatasetSource)]
        return list(dict.fromkeys(dataset for dataset in datasets if isinstance(dataset, ImageFiles)))

    def class_counts(self) -> tuple[list[int], list[int]] | None:
        """Return the per-class sample counts of the training and test sets, or None if the labels are not known."""
        train_y, test_y = class_labels(self._train), class_labels(self._test)
        if train_y is None or test_y is None:
            return None
        return train_y.bincount(minlength=self.classes).tolist(), test_y.bincount(minlength=self.classes).tolist()

    def _load_to_device(self, source: SampleSource, batches: Any, keys: Iterable[Any], workers: int) -> Iterator[Batch]:
        """Yield `batches[key]` for each key, moved to the device."""
        pin_memory = self._is_on_cpu and source.device.type == "cpu" and supports_pinned_memory(self.device)
        init_args = (source.worker_init_fn, source.dataset) if isinstance(source, DatasetSource) else (None, None)
        for raw_batch in load_batches(batches, keys, workers, pin_memory, partial(init_worker, *init_args)):
            yield to_device(raw_batch, self.device)


def _with_validation_split(raw: RawData, config: DataConfig) -> RawData:
    """Replace the test set with a validation set split off the training set."""
    train, validation = split_off(raw.train, config.validation_size(len(raw.train)))
    summary = raw.summary and f"{raw.summary}; {validation_note(pluralize(len(validation), 'sample'))}"
    return replace(raw, train=train, test=validation, summary=summary, is_validation=True)


def _fit_preprocessing(
    raw: RawData,
    train: SampleSource,
    shape: tuple[int, ...],
    config: DataConfig,
    augment: Augment,
    fitted: Preprocessing | None,
) -> Preprocessing:
    """Compute normalization statistics on `train`, or reuse those saved in `fitted`, and add the crop settings."""
    first_input = get_inputs(train[:1])
    full_scale = raw.full_scale if isinstance(first_input, Tensor) and first_input.dtype == torch.uint8 else None
    image_format = raw.images
    if image_format is None and isinstance(config, ImageConfig):
        image_format = ImageFormat(size=shape[-1], grayscale=shape[0] == 1)
    preprocessing = Preprocessing(
        raw_shape=shape,
        padding=augment.padding,
        crop=augment.crop,
        full_scale=full_scale,
        feature_names=tuple(raw.feature_names),
        images=image_format,
        table=raw.table,
    )
    if fitted is not None and (fitted.images or fitted.table):
        if preprocessing.images and (shape[0], full_scale) != (fitted.raw_shape[0], fitted.full_scale):
            raise UserError(
                f"got {shape[0]}-channel images with pixel values up to {full_scale}, expected"
                f" {fitted.raw_shape[0]}-channel images with values up to {fitted.full_scale}, as in training"
            )
        return preprocessing.model_copy(
            update={name: getattr(fitted, name) for name in ("mean", "std", "imputed", "table")}
        )
    fill_values = None
    if raw.table is not None and isinstance(train, TensorSource):
        fill_values = feature_means(train.x, raw.feature_names)
        impute(train.x, fill_values)
    mean, std = normalization_statistics(train, config.normalize, full_scale)
    return preprocessing.model_copy(update={"mean": mean, "std": std, "imputed": fill_values})


class TrainingBatches:
    """Map-style dataset whose items are whole augmented training batches, indexed by (epoch, batch index)."""

    def __init__(self, source: SampleSource, crops: Crops, order: SampleOrder, part: range | None = None) -> None:
        self._source, self._crops, self.order = source, crops, order
        self._sample_range = part or range(order.batch_size)
        self._epoch: int | None = None
        self._cropper: RandomCrops | None = None

    def __getitem__(self, at: tuple[int, int]) -> Batch:
        epoch, position = at
        return self.part(epoch, position, self._sample_range.start, self._sample_range.stop)

    def part(self, epoch: int, position: int, start: int, stop: int) -> Batch:
        """Load and augment the samples `start:stop` of one batch."""
        if epoch != self._epoch:
            self._epoch = epoch
            # Random resized crops (`min_area`) read the indices and seeds in Python, which would force a GPU sync.
            device = self._source.device if self._crops.min_area is None else "cpu"
            self._indices = torch.from_numpy(self.order.permutation(epoch)).to(device)
            if self._crops.random:
                self._crop_params = self._crops.draw(len(self._indices), self.order.augmentation_rng(epoch)).to(device)
        if get_worker_info() is not None:
            seed_cpu(self.order.loading_seed(epoch, position) + start)
        rows = self.order.batch(position)[start:stop]
        batch_slice = slice(rows.start, rows.stop)
        indices = self._indices[batch_slice]
        if not self._crops.random:
            return self._source[indices]
        crop_params = self._crop_params[:, batch_slice]
        if self._crops.min_area is not None:
            return resized_crops(self._source, self._crops, indices, crop_params)
        if isinstance(self._source, TensorSource):
            self._cropper = self._cropper or RandomCrops(self._crops, self._source.x)
            return self._cropper(indices, crop_params), self._source.labels.index_select(0, indices)
        padded_images, y = self._source[indices]
        return RandomCrops(self._crops, padded_images)(torch.arange(len(indices)), crop_params), y


class TrainingBatchSlices:
    """Map-style dataset whose item (step, start, stop) holds the rows `start:stop` of that step's training batch."""

    def __init__(self, source: SampleSource, crops: Crops, order: SampleOrder) -> None:
        self._batches = TrainingBatches(source, crops, order)

    def __getitem__(self, key: BatchSliceKey) -> Batch:
        step, start, stop = key
        return self._batches.part(*divmod(step, self._batches.order.steps), start, stop)


def load_batches(
    batches: Any,
    keys: Iterable[Any],
    workers: int,
    pin_memory: bool,
    worker_init_fn: Callable[[int], None] | None = None,
) -> Iterator[Batch]:
    """Yield `batches[key]` for each key in order. Deleting the iterator shuts down its DataLoader workers."""
    if not workers and not pin_memory:
        return (batches[key] for key in keys)
    return iter(
        DataLoader(
            batches,
            batch_size=None,
            sampler=keys,
            num_workers=workers,
            multiprocessing_context=loader_start_method(workers),
            collate_fn=partial(collate_and_share, _identity),
            pin_memory=pin_memory,
            worker_init_fn=worker_init_fn,
            # By default DataLoader draws from the global generator, which would change the training's random numbers.
            generator=torch.Generator(),
        )
    )


def _identity(batch: Any) -> Any:
    return batch
