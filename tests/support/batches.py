"""Helpers to read and compare the batches of a data set."""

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
    """Return the numbers of training samples and test samples."""
    return len(whole(data.train_eval_batches())[1]), len(whole(data.test_batches())[1])


def take(stream: Iterator[Batch], count: int) -> list[Batch]:
    """Return the next `count` batches of an iterator."""
    return [next(stream) for _ in range(count)]


def same(first: Iterable[Batch], second: Iterable[Batch]) -> bool:
    """Return whether two sequences of batches are bitwise identical."""
    return all(torch.equal(a, b) for one, two in zip(first, second, strict=True) for a, b in zip(one, two, strict=True))


def loader_processes() -> list[multiprocessing.process.BaseProcess]:
    """Return this process's live children, except for remote objects, which may belong to a session fixture."""
    return [child for child in multiprocessing.active_children() if child.name != "remote object"]
