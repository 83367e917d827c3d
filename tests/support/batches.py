"""Access to the batches of a data set, and their comparison."""

from __future__ import annotations

import multiprocessing
from collections.abc import Iterable, Iterator

import torch

from gosgd.trainers.data import Data

Batch = tuple[torch.Tensor, torch.Tensor]


def whole(batches: Iterable[Batch]) -> Batch:
    """Concatenate batches."""
    xs, ys = zip(*batches, strict=True)
    return torch.cat(xs), torch.cat(ys)


def sizes(data: Data) -> tuple[int, int]:
    """Number of training and test samples."""
    return len(whole(data.train_eval_batches())[1]), len(whole(data.test_batches())[1])


def take(stream: Iterator[Batch], count: int) -> list[Batch]:
    """The next `count` batches of a stream."""
    return [next(stream) for _ in range(count)]


def same(first: Iterable[Batch], second: Iterable[Batch]) -> bool:
    """Whether two lists of batches are bitwise equal."""
    return all(torch.equal(a, b) for one, two in zip(first, second, strict=True) for a, b in zip(one, two, strict=True))


def loader_processes() -> list[multiprocessing.process.BaseProcess]:
    """Return the living children of this process, except those that serve a fixture of the session."""
    return [child for child in multiprocessing.active_children() if child.name != "remote object"]
