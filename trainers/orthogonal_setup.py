"""Applies `train.orthogonalize` and its options."""

from collections.abc import Sequence

from torch import nn
from torch.optim import Optimizer

from gosgd.gossip.weights.orthogonal_updates import orthogonalize_as
from gosgd.trainers.config import Train


def orthogonalize_if_set(train: Train, models: Sequence[nn.Module], optimizers: Sequence[Optimizer]) -> None:
    if train.orthogonalize:
        include, exclude = train.orthogonalize_include, train.orthogonalize_exclude
        orthogonalize_as("train.orthogonalize_", models, optimizers, include, exclude)
