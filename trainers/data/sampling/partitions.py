"""Partitions of a training set into one fixed shard for each worker (`data.partition`).

All draws come from a `RandomState`, whose numbers are the same in all versions of NumPy, and so on all hosts.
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

Integers = npt.NDArray[np.int64]

_DRAWS = 1000
_SEED = "random seed of the partition; null: the run's seed"


class CustomPartition(Custom):
    """Options of a user's partition that the trainer uses."""

    seed: int | None = Field(default=None, ge=0, lt=2**32, description=_SEED)


PARTITIONS: Registry[Callable[[Any, Integers, int, RandomState], list[Integers]]] = Registry(
    "partition", custom=CustomPartition
)
"""Functions of the options, the class of each sample, the number of workers and a generator."""


class PartitionConfig(Config):
    """Options of the partitions that gosgd draws."""

    seed: int | None = Field(default=None, ge=0, lt=2**32, description=_SEED)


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
def iid(config: IidConfig, labels: Integers, workers: int, generator: RandomState) -> list[Integers]:
    """Return random shards whose sizes differ by one sample at most."""
    return np.array_split(generator.permutation(len(labels)), workers)


@PARTITIONS.register(DirichletConfig)
def dirichlet(config: DirichletConfig, labels: Integers, workers: int, generator: RandomState) -> list[Integers]:
    """Give worker m the fraction p[c, m] of class c, with p[c] ~ Dirichlet(alpha, ..., alpha)."""
    sizes = np.unique(labels, return_counts=True)[1]
    shape = len(sizes), workers
    for _ in range(_DRAWS):
        # Gamma(a) is distributed like Gamma(a + 1) U^(1/a). Without logarithms, a small alpha gives 0 / 0.
        logs = np.log(generator.gamma(config.alpha + 1, size=shape)) - generator.exponential(size=shape) / config.alpha
        counts = _counts(sizes, np.exp(logs - logs.max(axis=1, keepdims=True)))
        if counts.sum(axis=0).min() >= config.min_samples:
            return _deal(labels, counts, generator)
    raise UserError(
        f"data.partition cannot give each of {workers} workers at least {config.min_samples:,} of the {len(labels):,}"
        f" samples ({_DRAWS:,} random draws failed); raise data.partition.alpha, lower data.partition.min_samples, or"
        " use fewer workers"
    )


@PARTITIONS.register(ClassesConfig)
def classes(config: ClassesConfig, labels: Integers, workers: int, generator: RandomState) -> list[Integers]:
    """Give each worker `per_worker` random classes among those that have the fewest workers so far."""
    sizes = np.unique(labels, return_counts=True)[1]
    least = -(-len(sizes) // workers)
    if not least <= config.per_worker <= len(sizes):
        raise UserError(
            f"got data.partition.per_worker {config.per_worker}, expected {least} to {len(sizes)}, so that the"
            f" {workers} workers cover all {len(sizes)} classes; change it or the number of workers"
        )
    holds = np.zeros((len(sizes), workers))
    for worker in range(workers):
        rarest = np.argsort(holds.sum(axis=1) + generator.random_sample(len(sizes)))
        holds[rarest[: config.per_worker], worker] = 1
    return _deal(labels, _counts(sizes, holds), generator)


@PARTITIONS.register(OwnConfig)
def own(config: OwnConfig, labels: Integers, workers: int, generator: RandomState) -> list[Integers]:
    """Give each worker all samples that it has loaded."""
    return [np.arange(len(labels))] * workers


if TYPE_CHECKING:
    AnyPartition = IidConfig | DirichletConfig | ClassesConfig | OwnConfig | CustomPartition
else:
    AnyPartition = PARTITIONS.field()


def seed_of(config: AnyPartition, run_seed: int) -> int:
    """Return the seed that determines the shards of a run."""
    return run_seed if isinstance(config, OwnConfig) or config.seed is None else config.seed


def divide(config: AnyPartition, size: int, labels: Integers | None, workers: int, run_seed: int) -> list[Integers]:
    """Return the indices of each worker's samples.

    Args:
        labels: the class of each of the `size` samples; None if they have none, or if these are unknown.

    Raises:
        UserError: the partition does not exist for these samples and workers.
    """
    if labels is None:
        if isinstance(config, DirichletConfig | ClassesConfig):
            raise UserError(
                f"got data.partition {config.name} for samples without known classes, expected iid; use iid, or give"
                " your Dataset an attribute `targets` with the class of each sample"
            )
        labels = np.zeros(size, np.int64)
    generator = RandomState(seed_of(config, run_seed))
    if isinstance(config, Custom):
        shards = _checked(PARTITIONS.create(config, labels.copy(), workers, generator), config.path, size, workers)
    else:
        shards = PARTITIONS.get(config.name)(config, labels, workers, generator)
    for worker, shard in enumerate(shards):
        if not len(shard):
            raise UserError(
                f"data.partition gives worker {worker} none of the {size:,} samples, expected at least one; use fewer"
                f" workers than {workers}"
            )
    return shards


def _counts(sizes: Integers, weights: npt.NDArray[np.float64]) -> Integers:
    """Divide the size of each class [C] in the proportions of its weights [C, M] into whole numbers [C, M]."""
    ends = weights.cumsum(axis=1)
    rounded: Integers = np.rint(ends / ends[:, -1:] * sizes[:, None]).astype(np.int64)
    return np.diff(rounded, axis=1, prepend=0)


def _deal(labels: Integers, counts: Integers, generator: RandomState) -> list[Integers]:
    """Give worker m `counts[c, m]` random samples of the c-th class."""
    shuffled = generator.permutation(len(labels))
    by_class = shuffled[np.argsort(labels[shuffled], kind="stable")]
    workers = np.arange(counts.shape[1])
    owners = np.repeat(np.tile(workers, len(counts)), counts.ravel())
    return [by_class[owners == worker] for worker in workers]


def _checked(found: Any, path: str, size: int, workers: int) -> list[Integers]:
    """Return the result of a user's function as arrays. Its shards may overlap, and may leave samples out."""
    if not isinstance(found, list | tuple) or len(found) != workers:
        got = f"{len(found)} shards" if isinstance(found, list | tuple) else type(found).__name__
        raise UserError(
            f"partition {path}: got {got}, expected a list of {workers} shards, one sequence of sample indices per"
            " worker"
        )
    shards = [np.asarray(shard) for shard in found]
    for worker, shard in enumerate(shards):
        are_indices = not shard.size or (shard.dtype.kind in "iu" and shard.min() >= 0 and shard.max() < size)
        if shard.ndim != 1 or not are_indices:
            raise UserError(
                f"partition {path}: got {np.array2string(shard, threshold=6)} for worker {worker}, expected a sequence"
                f" of integers from 0 to {size - 1}"
            )
    return [shard.astype(np.int64) for shard in shards]
