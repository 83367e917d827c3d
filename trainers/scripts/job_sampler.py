"""Batch sampler for training loops of users, whose epochs follow the job."""

from __future__ import annotations

from collections.abc import Iterator, Sized

import torch
from torch.utils.data import Sampler

from gosgd.configs.support.errors import UserError
from gosgd.gossip.methods import Exchange
from gosgd.trainers.scripts.job_epochs import JobEpochs
from gosgd.trainers.scripts.script_worker import ScriptWorker


class JobSampler(Sampler[list[int]]):
    """Batch sampler that divides each epoch among the workers in proportion to their speeds.

        sampler = gosgd.JobSampler(data, exchange, batch_size=32)
        loader = DataLoader(data, batch_sampler=sampler)
        for epoch in range(10):
            sampler.set_epoch(epoch)
            for inputs, targets in loader: ...

    An epoch ends on all workers at once, when they have together made a step for every batch. A restarted worker gets
    no batches of the epochs that are over, and so it arrives at the position of the job.

    Args:
        data: the data set, of which only the length is used.
        batch_size: samples in a batch of one worker.
        shuffle: whether each epoch has another random order.
        seed: of the order. It must be the same on all workers.
        drop_last: whether to leave out an incomplete last batch.
        accumulation: batches that the loop uses for one step of the optimizer.

    Raises:
        UserError: a number is out of range, or the data set has no batch.
    """

    def __init__(
        self,
        data: Sized,
        exchange: Exchange,
        batch_size: int,
        *,
        shuffle: bool = True,
        seed: int = 0,
        drop_last: bool = False,
        accumulation: int = 1,
    ) -> None:
        if batch_size < 1 or accumulation < 1:
            raise UserError(f"got batch_size={batch_size} and accumulation={accumulation}, expected 1 or more for both")
        self._samples = len(data)
        batches = (self._samples + (0 if drop_last else batch_size - 1)) // batch_size
        if not batches:
            raise UserError(f"got {self._samples} samples, expected enough for a batch of {batch_size}")
        self._exchange = exchange
        self._batch_size = batch_size
        self._shuffle = shuffle
        self._seed = seed
        self._accumulation = accumulation
        self._epochs = JobEpochs(batches, exchange.job.workers, accumulation)
        self._epoch = 0

    def __len__(self) -> int:
        """Return the batches of one worker in an epoch, if all workers are equally fast."""
        return self._epochs.steps * self._accumulation

    def set_epoch(self, epoch: int) -> None:
        """Choose the epoch of the next iteration. Without this call, each iteration is the next epoch."""
        self._epoch = epoch

    def __iter__(self) -> Iterator[list[int]]:
        """Yield the samples of this worker's batches, until the job has completed the epoch."""
        epoch = self._epoch
        self._epoch += 1
        if not self._exchange.status.started:
            self._exchange.start()
        if ScriptWorker.current is not None:
            ScriptWorker.current.records.announce(samples_per_step=self._batch_size * self._accumulation)
        numbers = self._of_job(epoch) if self._exchange.rejoins else self._of_own_share()
        order = None
        for number in numbers:
            order = self._order(epoch) if order is None else order
            yield order[number * self._batch_size : (number + 1) * self._batch_size].tolist()

    def _of_job(self, epoch: int) -> Iterator[int]:
        exchange = self._exchange
        first_step = exchange.status.steps_made
        for drawn, part in enumerate(self._epochs.parts(exchange, epoch)):
            ahead = max(0, drawn - (exchange.status.steps_made - first_step))  # loaders draw batches in advance
            if self._epochs.steps_left(exchange, epoch) <= ahead:
                return
            yield from part

    def _of_own_share(self) -> Iterator[int]:
        """Yield a fixed share, because workers that step together must make the same number of steps."""
        for _, (_, number) in zip(range(len(self)), self._epochs.in_equal_shares(self._exchange), strict=False):
            yield number

    def _order(self, epoch: int) -> torch.Tensor:
        if not self._shuffle:
            return torch.arange(self._samples, device="cpu")
        generator = torch.Generator().manual_seed(self._seed + epoch)
        return torch.randperm(self._samples, generator=generator, device="cpu")
