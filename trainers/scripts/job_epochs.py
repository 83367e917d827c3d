"""Epochs of a job, which end when all workers together have made enough steps."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator

from gosgd.gossip.methods import Exchange
from gosgd.trainers.scripts.epoch_shares import EpochShares, StepsInEpoch


class JobEpochs:
    """Divides the batches of every epoch among the workers of a job.

    Args:
        batches: number of batches in an epoch.
        workers: number of workers that the job began with.
        accumulation: batches in one step.
        together: number of consecutive batches that the same worker must get.

    Attributes:
        steps: steps of the job in one epoch. Each worker makes as many if all are equally fast.
    """

    def __init__(self, batches: int, workers: int, accumulation: int = 1, together: int = 1) -> None:
        self._batches = batches
        self._workers = workers
        self._batches_in_part = math.lcm(accumulation, together)
        self._steps_in_part = self._batches_in_part // accumulation
        self._parts = math.ceil(batches / self._batches_in_part)
        self.steps = math.ceil(self._parts / workers) * self._steps_in_part

    def epoch(self, exchange: Exchange) -> int:
        """Return the epoch that the job is in."""
        return exchange.job_step // self.steps

    def steps_left(self, exchange: Exchange, epoch: int) -> int:
        """Return the steps that all workers together still have to make until an epoch ends."""
        return (epoch + 1) * self.steps * self._workers - exchange.total_steps(earlier=True)

    def parts(self, exchange: Exchange, epoch: int) -> Iterator[list[int]]:
        """Yield the numbers of this worker's batches in an epoch, part by part. The caller decides when to stop."""
        made = max(0, self.steps * self._workers - self.steps_left(exchange, epoch))
        steps = StepsInEpoch(exchange.view, self._workers, made)
        rank = exchange.job.rank
        done = int(steps.by_rank().get(rank, 0.0) / self._steps_in_part)
        shares = EpochShares(self._parts, self._workers, rank, done)
        while True:
            parts_made = {other: count / self._steps_in_part for other, count in steps.by_rank().items()}
            yield self._batches_of(shares.next_part(parts_made))

    def following_job(self, exchange: Exchange) -> Iterator[tuple[int, int]]:
        """Yield the epoch and the number of each batch without end. A fast worker gets more of each epoch."""
        while True:
            epoch = self.epoch(exchange)
            parts = self.parts(exchange, epoch)
            while self.epoch(exchange) == epoch:
                yield from ((epoch, batch) for batch in next(parts))

    def in_equal_shares(self, exchange: Exchange) -> Iterator[tuple[int, int]]:
        """Yield the epoch and the number of each batch without end. Every worker goes through its own share."""
        rank = exchange.job.rank % self._workers
        for count in itertools.count(exchange.steps // self._steps_in_part):
            epoch, place = divmod(count, self.steps // self._steps_in_part)
            yield from ((epoch, batch) for batch in self._batches_of(place * self._workers + rank))

    def _batches_of(self, part: int) -> list[int]:
        """Return the numbers of the batches in a part. The first batches of the epoch fill the last part."""
        first = part * self._batches_in_part
        return [number % self._batches for number in range(first, first + self._batches_in_part)]
