"""Divides the batches of a sampler that covers the whole data set among the processes of a job."""

import math
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

import torch

from gosgd.trainers.torch_settings.rng_state import preserve_rng_state, seed_cpu, snapshot_rng

_CPU = torch.device("cpu")


class SplitSampler:
    """Yields the items `index`, `index + count`, ... of a sampler, which gets the same global RNGs in all processes.

    As in a `DistributedSampler`, the first items pad the shares that would be shorter.

    Attributes:
        index, seed: set them before each pass.
    """

    def __init__(self, sampler: Any, count: int) -> None:
        self._sampler, self._count = sampler, count
        self.index = self.seed = 0

    def __len__(self) -> int:
        return math.ceil(len(self._sampler) / self._count)

    def __iter__(self) -> Iterator[Any]:
        return iterate_with_own_rng(self._share, self.seed)

    def _share(self) -> Iterator[Any]:
        items = iter(self._sampler)
        first = group = list(islice(items, self._count))
        while group:
            yield (group + first * self._count)[self.index]
            group = list(islice(items, self._count))


def iterate_with_own_rng(begin: Callable[[], Iterator[Any]], seed: int) -> Iterator[Any]:
    """Iterate with a separate state of the global RNGs, so that the order does not depend on the training."""
    with preserve_rng_state():
        seed_cpu(seed)
        items = begin()
        restore_own_rng = snapshot_rng(_CPU)
    while True:
        with preserve_rng_state():
            restore_own_rng()
            item = list(islice(items, 1))
            restore_own_rng = snapshot_rng(_CPU)
        if not item:
            return
        yield item[0]
