"""Subsets and train-test splits that preserve the proportions of the classes."""

from typing import Any

import numpy as np
import numpy.typing as npt

from gosgd.trainers.data.sampling.samples import SampleSource, class_labels
from gosgd.utils.errors import UserError

Indices = npt.NDArray[np.int64]


def stratified_order(labels: npt.ArrayLike, seed: int = 0) -> Indices:
    """Return shuffled sample indices that take one sample from each class in turn (Blot's thesis, 4.4.3.1).

    Every prefix is class-balanced as far as the class sizes allow. `RandomState` makes the order reproducible across
    NumPy versions.
    """
    labels = np.asarray(labels)
    permutation = np.random.RandomState(seed).permutation(len(labels))
    return permutation[np.lexsort((labels[permutation], index_within_class(labels[permutation])))]


def strata(source: SampleSource) -> npt.NDArray[Any]:
    """Return the labels by which to stratify a split: the class labels, or all zeros if there are none."""
    classes = class_labels(source)
    return np.zeros(len(source)) if classes is None else classes.numpy()


def balanced_subset(source: SampleSource, count: int | None) -> SampleSource:
    """Return a class-balanced subset of `count` samples in their original order, or all samples if `count` is None."""
    if count is None:
        return source
    if count > len(source):
        raise UserError(f"got data.train_samples {count}, expected at most {len(source)}, the size of the training set")
    return source.subset(np.sort(stratified_order(strata(source))[:count]))


def split_off(source: SampleSource, count: int) -> tuple[SampleSource, SampleSource]:
    """Split off a deterministic stratified subset of `count` samples, and return (remainder, subset)."""
    remaining_indices, held_out_indices = stratified_split(strata(source), count)
    return source.subset(remaining_indices), source.subset(held_out_indices)


def stratified_split(labels: npt.ArrayLike, test_size: int, seed: int = 0) -> tuple[Indices, Indices]:
    """Return sorted (train, test) indices of a deterministic stratified split with exactly `test_size` test samples."""
    labels = np.asarray(labels)
    assert 0 <= test_size <= len(labels), (test_size, len(labels))
    _, class_ids, class_counts = np.unique(labels, return_inverse=True, return_counts=True)
    fractional_quota = class_counts * test_size / max(len(labels), 1)
    quota = np.floor(fractional_quota).astype(np.int64)
    quota[np.argsort(quota - fractional_quota, kind="stable")[: test_size - quota.sum()]] += 1
    permutation = np.random.RandomState(seed).permutation(len(labels))
    is_test = index_within_class(labels[permutation]) < quota[class_ids[permutation]]
    return np.sort(permutation[~is_test]), np.sort(permutation[is_test])


def index_within_class(labels: npt.NDArray[Any]) -> Indices:
    """Return each sample's index within its class, that is, the number of earlier samples with the same label."""
    class_positions = np.empty(len(labels), np.int64)
    class_counts = np.unique(labels, return_counts=True)[1]
    class_positions[np.argsort(labels, kind="stable")] = np.concatenate(
        [class_positions[:0], *map(np.arange, class_counts)]
    )
    return class_positions
