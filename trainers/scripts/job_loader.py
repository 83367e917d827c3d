"""Endless stream of one worker's batches, made from the loader that a trainer has built for a single process."""

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from gosgd.configs.support.errors import UserError
from gosgd.gossip.methods import Exchange
from gosgd.trainers.scripts.job_epochs import JobEpochs

_END = object()


class JobLoader:
    """Batches of one worker, without end. The trainer ends its epochs and its training when the job does.

    Args:
        loader: yields the batches of a whole epoch, unless it has a `DistributedSampler`.
        workers: number of workers that the job began with.
        accumulation: batches in one step.
        seed: of the order of the samples, the same on all workers.
        divides: whether to divide the batches among the workers. Otherwise the loader yields those of this worker.
        together: number of consecutive batches that the same worker must get.
        move: puts a batch on the device, if the trainer leaves this to its loader.

    Attributes:
        dataset: that of the loader, or None.
        epoch_steps: steps of the job in one epoch, or None if the loader has no length.
        ends_pass: whether the newest batch is the last one of a loader without length.
    """

    def __init__(
        self,
        loader: Iterable[Any],
        workers: int,
        accumulation: int,
        seed: int,
        divides: bool,
        together: int = 1,
        move: Callable[[Any], Any] | None = None,
    ) -> None:
        self.dataset = getattr(loader, "dataset", None)
        self.ends_pass = False
        self._workers = workers
        self._seed = seed
        self._together = together
        self._move = move
        self._is_indexed = isinstance(loader, DataLoader) and not isinstance(self.dataset, IterableDataset)
        self._divides = divides
        self._loader: Any = loader
        if self._is_indexed:
            self._copy_loader()
        self._batches: Generator[Any] | None = None
        self._epochs: JobEpochs | None = None
        self.epoch_steps: int | None = None
        if length := _length(self._loader):
            self._epochs = JobEpochs(length, workers if self._divides else 1, accumulation, together)
            self.epoch_steps = self._epochs.steps

    def _copy_loader(self) -> None:
        """Continue with a copy that yields the whole epoch, in which the samplers can be replaced."""
        self._loader = copy.copy(self._loader)
        attributes = vars(self._loader)  # a DataLoader refuses to assign these
        attributes["_iterator"] = None
        self._index_name = "sampler" if self._loader.batch_sampler is None else "batch_sampler"
        index_sampler = attributes[self._index_name]
        if isinstance(index_sampler, DistributedSampler):
            attributes[self._index_name] = _undivided(index_sampler)
            self._divides = True
        elif isinstance(getattr(index_sampler, "sampler", None), DistributedSampler):
            attributes[self._index_name] = batch_sampler = copy.copy(index_sampler)
            batch_sampler.sampler = _undivided(index_sampler.sampler)
            self._divides = True

    def begin(self, exchange: Exchange, follows_job: bool) -> None:
        """Begin at the position of an exchange that has started.

        Args:
            follows_job: whether epochs are those of the job, so that a fast worker gets more batches of each.
        """
        if self._is_indexed and self._divides and self._epochs is not None:
            numbers = self._epochs.following_job(exchange) if follows_job else self._epochs.in_equal_shares(exchange)
            self._batches = self._chosen_batches(numbers)
        else:
            first_epoch = exchange.job_step // self.epoch_steps if self.epoch_steps else 0
            self._batches = self._repeated_passes(exchange.job.rank % self._workers, first_epoch)

    def __iter__(self) -> Iterator[Any]:
        """Continue with the next batch. There is none before `begin` and after `close`."""
        if self._batches is None:
            return iter(())
        return self._batches if self._move is None else map(self._move, self._batches)

    def close(self) -> None:
        """End the stream and its loader processes."""
        if self._batches is not None:
            self._batches.close()

    def _chosen_batches(self, numbers: Iterator[tuple[int, int]]) -> Generator[Any]:
        whole_epoch = getattr(self._loader, self._index_name)

        def indices() -> Iterator[Any]:
            for epoch, group in itertools.groupby(numbers, key=lambda number: number[0]):
                order = self._draw_order(whole_epoch, epoch)
                yield from (order[number % len(order)] for _, number in group)

        vars(self._loader)[self._index_name] = indices()
        yield from self._loader

    def _draw_order(self, sampler: Any, epoch: int) -> list[Any]:
        """Return the batches of an epoch in the same order on all workers, whose generators have different states."""
        for one in (sampler, getattr(sampler, "sampler", None)):
            _set_epoch(one, epoch)
            if isinstance(generator := getattr(one, "generator", None), torch.Generator):
                generator.manual_seed(self._seed + epoch)
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(self._seed + epoch)
            return list(sampler)

    def _repeated_passes(self, rank: int, first_epoch: int) -> Generator[Any]:
        for epoch in itertools.count(first_epoch):
            _set_epoch(self.dataset, epoch)
            batches = iter(self._loader)
            if self._divides:
                numbered = enumerate(batches)
                batches = (batch for number, batch in numbered if number // self._together % self._workers == rank)
            batch = next(batches, _END)
            if batch is _END:
                raise UserError(f"got no batch for worker {rank} in epoch {epoch}, expected data for every worker")
            while batch is not _END:
                following = next(batches, _END)
                self.ends_pass = following is _END and self.epoch_steps is None
                yield batch
                batch = following


def _set_epoch(source: Any, epoch: int) -> None:
    if hasattr(source, "set_epoch"):
        source.set_epoch(epoch)


def _length(loader: Any) -> int | None:
    try:
        return len(loader)
    except (TypeError, NotImplementedError):
        return None


def _undivided(sampler: DistributedSampler[Any]) -> DistributedSampler[Any]:
    """Return a sampler with the same order that yields the shares of all ranks."""
    whole = copy.copy(sampler)
    samples = _length(sampler.dataset) or len(sampler) * sampler.num_replicas
    whole.num_replicas = 1
    whole.rank = 0
    whole.num_samples = samples
    whole.total_size = samples
    return whole
