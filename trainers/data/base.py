"""Dataset options, the dataset registry, and the `Data` and `Batches` classes through which the trainer reads data."""

import copy
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Annotated, Any, Literal, NotRequired

import torch
from pydantic import field_validator
from typing_extensions import TypedDict

from gosgd.configs.component_registry import Custom, Registry
from gosgd.configs.schema_base import Config, Field
from gosgd.configs.user_components import import_object, signature
from gosgd.trainers.data.augmentation import Augment
from gosgd.trainers.data.batch import Batch, batch_chunk, get_targets, map_tensors
from gosgd.trainers.data.batch_parts import BatchSliceLoader
from gosgd.trainers.data.loader_memory import LoaderQueue
from gosgd.trainers.data.normalization import GivenStatistics
from gosgd.trainers.data.preprocessing import Encoding, Preprocessing, TargetScale
from gosgd.trainers.data.sampling.batch_pool import BatchPool
from gosgd.trainers.data.sampling.evaluation_shard import UNSHARDED, EvaluationShard
from gosgd.trainers.data.sampling.loader_position import LoaderPosition
from gosgd.trainers.data.sampling.partitions import AnyPartition, IntArray
from gosgd.trainers.data.sampling.sample_order import SamplerSpec, Sampling
from gosgd.trainers.data.training_digest import Digest
from gosgd.utils.errors import UserError

_SPLIT_OPTION_DESCRIPTION = (
    "same meaning as for built-in datasets; if your function has a parameter of this name, it must apply the option"
    " itself"
)
TrainSamples = Annotated[
    int | None,
    Field(
        ge=1,
        description="train on a subset of N samples, class-balanced if possible; larger subsets contain smaller ones",
    ),
]


class SplitConfig(Config):
    """Options for splitting and partitioning, shared by all datasets."""

    held_out: Literal["test", "validation"] = Field(
        default="test",
        description="split that is evaluated during training and at its end; the default is `validation` with"
        " `train.monitor`, and in a sweep that ranks its runs",
    )
    validation_fraction: float = Field(
        default=0.1,
        gt=0,
        lt=1,
        description="fraction of the training set split off for `held_out: validation`, unless the dataset has both a"
        " validation and a test split",
    )
    partition: AnyPartition | None = Field(
        default=None,
        description="gives each worker a fixed IID or non-IID data shard, overriding `train.sampling`; null: all"
        " workers use the whole set",
    )

    def validation_size(self, size: int) -> int:
        """Return how many of `size` training samples or tokens become the validation split."""
        num_validation = max(1, round(self.validation_fraction * size))
        if num_validation >= size:
            raise UserError(
                f"data.validation_fraction {self.validation_fraction} leaves nothing to train on in a training set of"
                f" size {size:,}; lower the fraction"
            )
        return num_validation


class DataConfig(SplitConfig):
    """Options of the registered data sets with classes."""

    batch_size: int = Field(default=16, ge=1, description="batch size per worker")
    eval_batch_size: int = Field(default=1000, ge=1, description="evaluation batch size")
    train_samples: TrainSamples = None
    normalize: bool | Literal["symmetric"] | GivenStatistics = Field(
        default=True,
        description="input normalization. true: standardize each channel or feature with training set statistics;"
        " symmetric: scale 8-bit images to [-1, 1]; or `{mean: [...], std: [...]}` for pixels from 0 to 1;"
        " with a pretrained image model, the default is `{model: PATH}`, the values of its image processor",
    )
    balanced: bool = Field(
        default=False,
        description="stratified batches: each training batch has the class proportions of the whole set, which reduces"
        " gradient noise",
    )
    loader_workers: int = Field(
        default=0,
        ge=0,
        le=1024,
        description="DataLoader workers per training process; 0: load data in the training process",
    )

    @field_validator("normalize", mode="before")
    @classmethod
    def _check_mean_range(cls, normalize: Any) -> Any:
        mean = normalize.get("mean") if isinstance(normalize, dict) else None
        if isinstance(mean, list) and any(isinstance(value, int | float) and value > 1 for value in mean):
            raise UserError(
                f"got data.normalize.mean {mean}, expected values on a pixel scale of 0 to 1; divide by 255, or copy"
                " the values of an earlier run from gosgd.open_run(RUN_DIR).preprocessing.normalize"
            )
        return normalize


class CustomData(Custom):
    """Trainer options for custom data. The user's data function also receives the options named in its signature."""

    batch_size: int | None = Field(
        default=None, ge=1, description="batch size per worker; null: the DataLoader's batch size, else 16"
    )
    eval_batch_size: int | None = Field(
        default=None,
        ge=1,
        description="evaluation batch size; null: the test DataLoader's batch size, else `batch_size` for token ids"
        " and iterable datasets, and 1000 for others",
    )
    train_samples: TrainSamples = None
    loader_workers: int | None = Field(
        default=None,
        ge=0,
        le=1024,
        description="DataLoader workers per training process; null: the DataLoader's num_workers, else 0",
    )
    shard: bool = Field(
        default=True,
        description="split an IterableDataset among the M workers: each takes every Mth sample; false: the dataset"
        " shards itself by rank",
    )
    classes: int | None = Field(
        default=None,
        ge=2,
        description="number of classes or token ids; null: from `classes`, `targets` or `labels` of the data set",
    )
    test_fraction: float = Field(
        default=0.1,
        gt=0,
        lt=1,
        description="fraction of the samples for testing if there is a single Dataset, not a pair (train, test)",
    )
    # Any, because the user's data function may have parameters with these names that take other types.
    partition: Any = Field(default=None, description=_SPLIT_OPTION_DESCRIPTION)
    held_out: Any = Field(default=None, description=_SPLIT_OPTION_DESCRIPTION)
    validation_fraction: Any = Field(default=None, description=_SPLIT_OPTION_DESCRIPTION)


def split_options(config: SplitConfig | CustomData | None) -> SplitConfig:
    """Return the train/test split and partition options, except those that the user's data function handles itself.

    Call this only after loading the data. It imports the user's module, and loading seeds the RNGs before that import,
    so that random splits made at import time are the same on all workers.
    """
    if not isinstance(config, CustomData):
        return config or SplitConfig()
    options = {name: value for name, value in config if name in SplitConfig.model_fields and value is not None}
    if options and callable(data_fn := import_object(config.path)):
        options = {name: value for name, value in options.items() if name not in signature(data_fn).parameters}
    return SplitConfig.of(**options)


DATA: Registry[Callable[[Any], Any]] = Registry("data set", custom=CustomData)
"""Maps `data.name` to a function that loads the dataset, as raw samples (`RawData`) or ready for batching (`Data`)."""


class ImageConfig(DataConfig):
    """Options of a data set of images."""

    augment: Augment = Augment()


class FilesConfig(ImageConfig):
    """Options of a downloadable image data set such as MNIST or CIFAR."""

    root: str = Field(
        default="data", min_length=1, description="folder that contains the files, directly or in a subfolder"
    )
    download: bool = Field(default=False, description="download missing files to root")


class StreamPosition(TypedDict):
    """Checkpointed state of a training batch iterator."""

    epoch: int
    position: int  # index of the next batch within the epoch
    steps_per_epoch: int | None
    incarnation: int  # the worker's restart count, which is part of the shuffle seed
    samples: int  # batch size, times the number of workers if they shard one IterableDataset
    pool: NotRequired[list[int]]  # this rank, the size of its `BatchPool`, all claims, and this worker's unused batches
    loader: NotRequired[dict[str, Any]]  # lets a resume verify the position in a stream


BatchWithPosition = tuple[tuple[int, int], Batch]
"""A batch together with its position in the stream: ((epoch, index in the epoch), batch)."""


class Batches:
    """Infinite, resumable iterator over one worker's training batches, which are already on the device.

    Args:
        start: `start(reader, epoch, batch index)` returns a deterministic, infinite iterator from that batch onwards.
        reader: the rank, seed and sampling mode that determine this worker's sample order.
        steps: batches per epoch on this worker; None if unknown.
        parts: number of workers that shard an `IterableDataset` among themselves.
        is_indexed: whether `start` reads the batches of `reader.positions`, so that workers can share them in a pool.

    Attributes:
        splits_data: whether each worker draws only its share of the indices, so that all need the same data set.
        needs_same_data: whether the workers divide the samples in any way, also by a sampler of the user.
        loader_position: checks a stream, and its resume; None for data with random access.
        open_slice_loader: returns a loader for row ranges of a batch that vary between steps, or None if unsupported.
        make_slice_iterator: like `start`, but loads only a fixed range of rows of each batch; None if unsupported.
    """

    def __init__(
        self,
        start: Callable[[SamplerSpec, int, int], Iterator[BatchWithPosition]],
        reader: SamplerSpec,
        steps: int | None,
        batch_size: int,
        parts: int = 1,
        is_indexed: bool = False,
    ) -> None:
        self.splits_data = self.can_pool = is_indexed and reader.sampling == "once"
        self.needs_same_data = is_indexed and reader.sampling != "independent"
        self.loader_position: LoaderPosition | None = None
        self.batch_size = batch_size
        self.open_slice_loader: Callable[[], BatchSliceLoader | None] = lambda: None
        self.make_slice_iterator: Callable[..., Iterator[BatchWithPosition]] | None = None
        self._start, self._sampler_spec, self._steps_per_epoch = start, reader, steps
        self._initial_sampler_spec = reader
        self._samples_per_step = batch_size * parts
        self._mean_steps_per_epoch: float | None = None
        self._next_position = (0, 0)
        self._iterator: Iterator[BatchWithPosition] | None = None

    def __iter__(self) -> Batches:
        return self

    def __next__(self) -> Batch:
        if self._iterator is None:
            self._iterator = self._start(self._sampler_spec, *self._next_position)
        (epoch, position), batch = next(self._iterator)
        self._next_position = (epoch, position + 1)
        if (pool := self._sampler_spec.pool) is not None:
            pool.use()
        return batch

    def use_pool(self, pool: BatchPool) -> None:
        """Take the batches from `pool`. Call this before the first one, and only if `can_pool`."""
        self._sampler_spec = self._sampler_spec._replace(pool=pool)

    @property
    def pool(self) -> BatchPool | None:
        return self._sampler_spec.pool

    @property
    def batches_per_step(self) -> int:
        return self._sampler_spec.batches_per_step

    def begin_step(self) -> None:
        """Reserve the next step's batches, if the workers take them from a pool."""
        if (pool := self._sampler_spec.pool) is not None:
            pool.begin_step()

    def restrict_to_slice(self, index: int, count: int) -> bool:
        """From now on, load only slice `index` of `count` equal slices of each batch. Return False if unsupported."""
        slice_size, remainder = divmod(self.batch_size, count)
        if self.make_slice_iterator is None or remainder:
            return False
        self.close()
        self._start = partial(self.make_slice_iterator, part=range(index * slice_size, (index + 1) * slice_size))
        return True

    @property
    def steps_per_epoch(self) -> int:
        """Number of batches per epoch on this worker. Raises a `UserError` if the loader has no length."""
        if self._steps_per_epoch is None:
            raise UserError(
                "the data loader has no length, so the epoch length is unknown: set train.steps instead of train.epochs"
            )
        return self._steps_per_epoch

    @property
    def job_epoch(self) -> float:
        """Mean number of batches per epoch over all workers, whose data shards may differ in size."""
        return self._mean_steps_per_epoch or self.steps_per_epoch

    @job_epoch.setter
    def job_epoch(self, batches: float) -> None:
        self._mean_steps_per_epoch = batches

    def state_dict(self) -> StreamPosition:
        epoch, position = self._next_position
        state: StreamPosition = {
            "epoch": epoch,
            "position": position,
            "steps_per_epoch": self._steps_per_epoch,
            "incarnation": self._sampler_spec.incarnation,
            "samples": self._samples_per_step,
        }
        if (pool := self._sampler_spec.pool) is not None:
            claimed, unused = pool.state()
            state["epoch"], state["position"] = divmod(claimed // len(pool.ranks), self.steps_per_epoch)
            state["pool"] = [pool.rank, len(pool.ranks), claimed, *unused]
        if self.loader_position is not None and self._sampler_spec.sampling == "once":
            state["loader"] = self.loader_position.checksum_state()
        return state

    def load_state_dict(self, state: StreamPosition) -> None:
        """Resume from a saved position, even if the batch size or world size has changed.

        The completed fraction of the epoch is preserved, or the sample count if the epoch length is unknown. The state
        is ignored if only one of the saved and the current dataset has a known length.
        """
        old_length, new_length = state["steps_per_epoch"], self._steps_per_epoch
        if (old_length is None) != (new_length is None):
            return
        self.close()
        if old_length is None or new_length is None:
            old_length, new_length = self._samples_per_step, state.get("samples", self._samples_per_step)
        self._next_position = (state["epoch"], state["position"] * new_length // old_length)
        # Older checkpoints store neither `samples` nor `incarnation`.
        self._sampler_spec = self._sampler_spec._replace(
            incarnation=state.get("incarnation", self._sampler_spec.incarnation)
        )
        if self.loader_position is not None:
            self.loader_position.load_state_dict(state.get("loader", {}))
        if (pool := self._sampler_spec.pool) is not None:
            rank, workers, claimed, *unused = state.get("pool", [0, 0, 0])
            if (workers, old_length) == (len(pool.ranks), new_length):
                pool.restore(claimed, unused if rank == pool.rank else ())
            else:
                epoch, position = self._next_position
                pool.restore((epoch * new_length + position) * len(pool.ranks))

    def join(self, step: int) -> None:
        """Start a restarted or late worker at batch `step`, if it would otherwise repeat the job's first batches."""
        if self._next_position != (0, 0):
            return
        spec = self._sampler_spec
        if self._steps_per_epoch is None:
            self._next_position = (0, step)
        elif spec.sampling == "once" and spec.started_late:
            self._next_position = divmod(step, self._steps_per_epoch)
            if spec.pool is not None and not spec.pool.state()[0]:  # the whole host has restarted
                spec.pool.restore(step * len(spec.pool.ranks))

    def position_of(self, index: int) -> StreamPosition:
        """Return the `state_dict()` that this iterator would have after `index` batches, counted across epochs."""
        state = self.state_dict()
        state.pop("loader", None)
        state["epoch"], state["position"] = (
            divmod(index, self._steps_per_epoch) if self._steps_per_epoch else (0, index)
        )
        return state

    def seek(self, index: int) -> None:
        """Jump to batch `index`, counted across epochs, discarding any shuffle seed loaded from a checkpoint."""
        self.close()
        position = self.position_of(index)
        self._next_position = (position["epoch"], position["position"])
        self._sampler_spec = self._initial_sampler_spec

    def close(self) -> None:
        """Drop the iterator, which shuts down its DataLoader workers. Requesting another batch restarts them."""
        self._iterator = None


class Data(ABC):
    """Base class of the datasets that provide the trainer with training and evaluation batches.

    Args:
        shape: shape of one model input: (C, H, W) after cropping, (F,), or (context length,).
        classes: number of classes, vocabulary size, or number of regression targets.
    """

    task: str | None = "classification"
    """Default task for this dataset; None if the configuration must specify the task."""
    bytes_per_token: float | None = None
    """Mean number of text bytes per token; None if unknown."""
    tokenizer: Any = None
    """The Hugging Face tokenizer that produced the token ids, if known."""
    is_chat: bool = False
    """Whether the samples were formatted with the tokenizer's chat template."""
    summary: str | None = None
    """One line that tells the user how much data was loaded and what was skipped, printed when a job starts."""
    warnings: Sequence[str] = ()
    """Warnings about the data files. They are collected instead of logged, because every worker would repeat them."""
    class_names: Sequence[str] = ()
    """Class names found in the data files; empty if the classes are unnamed."""
    renumbering: str | None = None
    """Warning text for the user, set if numeric labels were remapped to 0, 1, 2, ... before a custom loss sees them."""
    feature_names: Sequence[str] = ()
    """Feature names of a tabular dataset; empty for other data."""
    loader_workers: int = 0
    """Number of DataLoader workers that gosgd starts per training process."""
    preprocessing: Preprocessing = Preprocessing()
    """Evaluation-time preprocessing of raw samples, which is saved with the final model."""
    input_dtype = torch.float32
    """The dtype to which floating-point inputs are converted. It is set once the model is known."""
    _train: Any
    _test: Any

    def __init__(self, shape: tuple[int, ...], classes: int, *, batch_size: int) -> None:
        self.shape, self.classes, self.batch_size = shape, classes, batch_size
        self.device = torch.device("cpu")

    def batches(
        self,
        *,
        rank: int,
        world_size: int,
        seed: int,
        incarnation: int = 0,
        sampling: Sampling = "independent",
        batches_per_step: int = 1,
    ) -> Batches:
        """Return an infinite iterator over the training batches of worker `rank`, whose restart count is `incarnation`.

        Raises:
            UserError: the worker has fewer samples per epoch than one batch.
        """
        reader = SamplerSpec(rank, world_size, seed, incarnation, sampling, batches_per_step)
        batches = self._batches(reader)
        batches.open_slice_loader = lambda: self.batch_parts(seed, sampling)
        return batches

    def encoding(self) -> Encoding:
        """Return the class names and input preprocessing, which are saved so that new data is encoded identically."""
        return Encoding(
            task=self.task,
            classes=self.classes,
            class_names=tuple(self.class_names),
            preprocessing=self.preprocessing,
            samples=self.train_size(),
        )

    def _use_for_regression(self, scale: TargetScale) -> None:
        self.task, self.classes = "regression", len(scale.mean)
        self.preprocessing = self.preprocessing.model_copy(update={"target_scale": scale})

    def with_batch_size(self, samples: int) -> Data:
        """Return a shallow copy with a different training batch size.

        Raises:
            UserError: the dataset's batch size cannot be changed.
        """
        data = copy.copy(self)
        data.batch_size = samples
        return data

    def without_training_set(self) -> Data:
        """A copy for evaluation only, which does not keep the training samples in memory."""
        data = copy.copy(self)
        data._train = getattr(self, "_test", None)
        return data

    def loader_queues(self) -> tuple[LoaderQueue, LoaderQueue]:
        """Describe the prefetch queues of the (training, evaluation) DataLoaders, to estimate their /dev/shm use."""
        return LoaderQueue(), LoaderQueue()

    def train_size(self) -> int | None:
        """Return the number of training samples. The default, None, means that the dataset has no random access."""
        return None

    def training_digest(self) -> Digest | None:
        """Return a digest of the training samples, to compare with other workers'. None if they have no index."""
        return None

    def train_labels(self) -> IntArray | None:
        """Return the training class labels. The default, None, means that they are absent or too costly to load."""
        return None

    def subset(self, indices: IntArray) -> Data:
        """Return a copy that trains only on the given samples. Datasets with a `train_size` must implement this."""
        raise NotImplementedError

    def batch_parts(self, seed: int, sampling: Sampling = "independent") -> BatchSliceLoader | None:
        """Return a loader that reads only a worker's rows of each global batch, or None to load whole batches."""
        return None

    @abstractmethod
    def _batches(self, reader: SamplerSpec) -> Batches: ...

    def test_batches(self, most: int | None = None, shard: EvaluationShard = UNSHARDED) -> Iterator[Batch]:
        """One pass over the test samples in a fixed order without augmentation; the last batch may be smaller.

        Args:
            most: maximum number of samples, which are evenly spaced if the dataset has random access.
            shard: this worker's slice of the samples. Only a dataset with a `test_size` can be sharded.
        """
        return self._evaluation(self._test, most, shard)

    def test_size(self) -> int | None:
        """Return the number of held-out samples or tokens, or None if the dataset has no random access."""
        return len(self._test)

    def train_eval_batches(self, most: int | None = None) -> Iterator[Batch]:
        """One pass over the training samples without augmentation; see `test_batches`."""
        return self._evaluation(self._train, most)

    def first_samples(self, count: int) -> Iterator[Batch]:
        """Yield the first `count` training samples in dataset order, as batches of size 1."""
        samples = (
            batch_chunk(batch, index, len(get_targets(batch)))
            for batch in self.train_eval_batches()
            for index in range(len(get_targets(batch)))
        )
        return islice(samples, count)

    @abstractmethod
    def _evaluation(
        self, samples: Any, most: int | None = None, shard: EvaluationShard = UNSHARDED
    ) -> Iterator[Batch]: ...

    def example(self) -> Batch:
        """Return a batch of two samples, used to check that a model accepts this data."""
        return map_tensors(lambda tensor: tensor[:2], next(self.test_batches()))

    def to(self, device: torch.device | str) -> Data:
        """Set the device on which future batch iterators place their batches."""
        self.device = torch.device(device)
        return self
