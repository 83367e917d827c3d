"""Combines the workers' means and variances of regression targets, when each worker loads only its own data shard."""

from collections.abc import Sequence
from typing import TypedDict

import torch

from gosgd.trainers.data.base import Data
from gosgd.trainers.data.batch import get_targets
from gosgd.trainers.data.normalization import SAMPLES_FOR_MOMENTS, target_matrix, target_scale
from gosgd.trainers.data.preprocessing import TargetScale


class TargetMoments(TypedDict):
    """Sample count and per-target mean and variance of one data shard."""

    samples: int
    mean: list[float]
    variance: list[float]


def target_moments(data: Data) -> TargetMoments:
    """Estimate the mean and variance of the regression targets from a sample of this worker's training data."""
    targets = target_matrix(map(get_targets, data.train_eval_batches(SAMPLES_FOR_MOMENTS)))
    variance, mean = torch.var_mean(targets, 0, correction=0)
    return {"samples": data.train_size() or len(targets), "mean": mean.tolist(), "variance": variance.tolist()}


def pooled_scale(shards: Sequence[TargetMoments]) -> TargetScale:
    """Combine per-worker target means and variances into a global mean and std, by the law of total variance."""
    sample_counts = torch.tensor([shard["samples"] for shard in shards], dtype=torch.float64)
    means = torch.tensor([shard["mean"] for shard in shards], dtype=torch.float64)
    variances = torch.tensor([shard["variance"] for shard in shards], dtype=torch.float64)
    weights = sample_counts / sample_counts.sum()
    mean = weights @ means
    return target_scale(mean, weights @ (variances + (means - mean).square()))
