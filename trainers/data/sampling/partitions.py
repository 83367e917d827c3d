"""Partitions of a training set into one fixed shard for each worker (`data.partition`).

All randomness comes from `RandomState`, which is stable across NumPy versions, so every host computes the same shards.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
import numpy.typing as npt
from numpy.random import RandomState

from gosgd.configs.component_registry import Custom, Registry
from gosgd.configs.schema_base import Config, Field
from gosgd.utils.errors import UserError

IntArray = npt.NDArray[np.int64]

_MAX_DIRICHLET_ATTEMPTS = 1000
_SEED_DESCRIPTION = "random seed of the partition; null: the run's seed"


class CustomPartition(Custom):
    """Options of a user-defined function that partitions the data among workers."""

    seed: int | None = Field(default=None, ge=0, lt=2**32, description=_SEED_DESCRIPTION)


PARTITIONS: Registry[Callable[[Any, IntArray, int, RandomState], list[IntArray]]] = Registry(
    "partition", custom=CustomPartition
)
"""Registry of partition functions: (config, labels, number of workers, RNG) -> sample indices for each worker."""


class PartitionConfig(Config):
    """Options of all built-in random data partitions."""

    seed: int | None = Field(default=None, ge=0, lt=2**32, description=_SEED_DESCRIPTION)


class IidConfig(PartitionConfig):
    """Random shards of equal size."""

    name: Literal["iid"] = "iid"


class DirichletConfig(PartitionConfig):
    """Each class is divided among the workers in proportions drawn from a symmetric Dirichlet distribution."""

    name: Literal["dirichlet"] = "dirichlet"
    alpha: float = Field(gt=0, description="concentration: 0.1 gives a worker few classes, and 100 is nearly IID")
    min_samples: int = Field(
        default=10,
        ge=1,
        description="minimum number of samples per worker; the partition is resampled until this holds",
    )


class ClassesConfig(PartitionConfig):
    """Each worker has some of the classes, and each class is divided equally among its workers."""

    name: Literal["classes"] = "classes"
    per_worker: int = Field(ge=1, description="number of classes per worker")


class OwnConfig(Config):
    """The user's data function returns the shard of the worker that calls it."""

    name: Literal["own"] = "own"


@PARTITIONS.register(IidConfig)
def iid(config: IidConfig, labels: IntArray, workers: int, generator: RandomState) -> list[IntArray]:
    """Return random shards whose sizes differ by one sample at most."""
    return np.array_split(generator.permutation(len(labels)), workers)


@PARTITIONS.register(DirichletConfig)
def dirichlet(config: DirichletConfig, labels: IntArray, workers: int, generator: RandomState) -> list[IntArray]:
    """Give worker m the fraction p[c, m] of class c, with p[c] ~ Dirichlet(alpha, ..., alpha)."""
    class_sizes = np.unique(labels, return_counts=True)[1]
    shape = len(class_sizes), workers
    for _ in range(_MAX_DIRICHLET_ATTEMPTS):
        # A Dirichlet sample is a normalized vector of Gamma(alpha) samples. These underflow for a small alpha, so draw
        # their logarithms, using log Gamma(a) ~ log Gamma(a + 1) - Exponential(1) / a.
        log_gammas = (
            np.log(generator.gamma(config.alpha + 1, size=shape)) - generator.exponential(size=shape) / config.alpha
        )
        counts = _proportional_counts(class_sizes, np.exp(log_gammas - log_gammas.max(axis=1, keepdims=True)))
        if counts.sum(axis=0).min() >= config.min_samples:
            return _assign_samples(labels, counts, generator)
    raise UserError(
        f"data.partition cannot give each of {workers} workers at least {config.min_samples:,} of the {len(labels):,}"
        f" samples ({_MAX_DIRICHLET_ATTEMPTS:,} random draws failed); raise data.partition.alpha, lower"
        " data.partition.min_samples, or use fewer workers"
    )


@PARTITIONS.register(ClassesConfig)
def classes(config: ClassesConfig, labels: IntArray, workers: int, generator: RandomState) -> list[IntArray]:
    """Assign `per_worker` random classes to each worker, preferring the classes with the fewest workers so far."""
    class_sizes = np.unique(labels, return_counts=True)[1]
    min_per_worker = -(-len(class_sizes) // workers)
    if not min_per_worker <= config.per_worker <= len(class_sizes):
        raise UserError(
            f"got data.partition.per_worker {config.per_worker}, expected {min_per_worker} to {len(class_sizes)},"
            f" so that the {workers} workers cover all {len(class_sizes)} classes; change it or the number of"
            " workers"
        )
    assignment = np.zeros((len(class_sizes), workers))
    for worker in range(workers):
        least_used_classes = np.argsort(assignment.sum(axis=1) + generator.random_sample(len(class_sizes)))
        assignment[least_used_classes[: config.per_worker], worker] = 1
    return _assign_samples(labels, _proportional_counts(class_sizes, assignment), generator)


@PARTITIONS.register(OwnConfig)
def own(config: OwnConfig, labels: IntArray, workers: int, generator: RandomState) -> list[IntArray]:
    """Keep all samples, because each worker has already loaded only its own shard."""
    return [np.arange(len(labels))] * workers


if TYPE_CHECKING:
    AnyPartition = IidConfig | DirichletConfig | ClassesConfig | OwnConfig | CustomPartition
else:
    AnyPartition = PARTITIONS.field()


def partition_seed(config: AnyPartition, run_seed: int) -> int:
    return run_seed if isinstance(config, OwnConfig) or config.seed is None else config.seed


def partition_indices(
    config: AnyPartition, size: int, labels: IntArray | None, workers: int, run_seed: int
) -> list[IntArray]:
    """Partition `size` training samples, and return the sample indices of each worker."""
    if labels is None:
        if isinstance(config, DirichletConfig | ClassesConfig):
            raise UserError(
                f"got data.partition {config.name} for samples without known classes, expected iid; use iid, or give"
                " your Dataset an attribute `targets` with the class of each sample"
            )
        labels = np.zeros(size, np.int64)
    generator = RandomState(partition_seed(config, run_seed))
    if isinstance(config, Custom):
        shards = _validate_shards(
            PARTITIONS.create(config, labels.copy(), workers, generator), config.path, size, workers
        )
    else:
        shards = PARTITIONS.get(config.name)(config, labels, workers, generator)
    for worker, shard in enumerate(shards):
        if not len(shard):
            raise UserError(
                f"data.partition gives worker {worker} none of the {size:,} samples, expected at least one; use fewer"
                f" workers than {workers}"
            )
    return shards


def _proportional_counts(class_sizes: IntArray, weights: npt.NDArray[np.float64]) -> IntArray:
    """Split each class size [C] among M workers in proportion to `weights` [C, M], giving integer counts [C, M]."""
    cum_weights = weights.cumsum(axis=1)
    cum_counts: IntArray = np.rint(cum_weights / cum_weights[:, -1:] * class_sizes[:, None]).astype(np.int64)
    return np.diff(cum_counts, axis=1, prepend=0)


def _assign_samples(labels: IntArray, counts: IntArray, generator: RandomState) -> list[IntArray]:
    """Give worker m `counts[c, m]` random samples of the c-th class."""
    shuffled_indices = generator.permutation(len(labels))
    indices_by_class = shuffled_indices[np.argsort(labels[shuffled_indices], kind="stable")]
    ranks = np.arange(counts.shape[1])
    owner_ranks = np.repeat(np.tile(ranks, len(counts)), counts.ravel())
    return [indices_by_class[owner_ranks == worker] for worker in ranks]


def _validate_shards(result: Any, path: str, size: int, workers: int) -> list[IntArray]:
    """Validate a custom partition's shards and convert them to arrays. Shards may overlap or omit samples."""
    if not isinstance(result, list | tuple) or len(result) != workers:
        got = f"{len(result)} shards" if isinstance(result, list | tuple) else type(result).__name__
        raise UserError(
            f"partition {path}: got {got}, expected a list of {workers} shards, one sequence of sample indices per"
            " worker"
        )
    shards = [np.asarray(shard) for shard in result]
    for worker, shard in enumerate(shards):
        are_indices = not shard.size or (shard.dtype.kind in "iu" and shard.min() >= 0 and shard.max() < size)
        if shard.ndim != 1 or not are_indices:
            raise UserError(
                f"partition {path}: got {np.array2string(shard, threshold=6)} for worker {worker}, expected a sequence"
                f" of integers from 0 to {size - 1}"
            )
    return [shard.astype(np.int64) for shard in shards]
