"""A batch sampler for custom training loops, whose epochs are shared by all workers of the job."""

import math
import sys
from collections.abc import Iterator, Sized

import torch
from torch.utils.data import Sampler

from gosgd.extras.run.local_steps.loader_pass import LoaderPass
from gosgd.extras.run.local_steps.strategy import current_local_steps
from gosgd.extras.run.local_steps.with_attach import AttachedTraining
from gosgd.extras.run.without_launcher import follow_attached
from gosgd.gossip.methods import Exchange
from gosgd.utils.errors import UserError


class JobSampler(Sampler[list[int]]):
    """Batch sampler that divides each epoch among the workers in proportion to their speeds.

        sampler = gosgd.JobSampler(data, exchange, batch_size=32)
        loader = DataLoader(data, batch_sampler=sampler)
        for epoch in range(10):
            sampler.set_epoch(epoch)
            for inputs, targets in loader: ...

    An epoch ends on all workers at once, when together they have trained on as many batches as the epoch has. A
    restarted worker gets no batches for finished epochs, so it catches up with the job. Between epochs, every worker
    holds the consensus model. torch's schedulers that step after each batch follow the progress of the job.

    Args:
        data: the data set. Only its length is used.
        batch_size: the batch size per worker.
        shuffle: whether to shuffle the samples in each epoch.
        seed: the shuffling seed. It must be the same on all workers.
        drop_last: whether to drop an incomplete last batch.
        accumulation: gradient accumulation: the number of micro-batches per optimizer step.

    Raises:
        UserError: `batch_size` or `accumulation` is below 1, or the data set is too small for one batch.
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
        self._batches = batches
        self._steps = math.ceil(math.ceil(batches / accumulation) / exchange.job.workers)
        self._epoch = 0
        if exchange.traits.rejoins and exchange.job.shard is None and exchange.job.directory.capacity > 1:
            follow_attached(exchange)

    def __len__(self) -> int:
        """Return the number of batches per worker and epoch, assuming that all workers are equally fast."""
        return self._steps * self._accumulation

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch of the next iteration. Without this call, each iteration advances the epoch by one."""
        self._epoch = epoch

    def __iter__(self) -> Iterator[list[int]]:
        """Yield the sample indices of this worker's batches, until the job has completed the epoch."""
        loader_pass = self.begin_pass()
        strategy = current_local_steps()
        if loader_pass is None or strategy is None:
            yield from self._next_share()  # synchronous workers must take the same number of steps
            return
        for batch in loader_pass:
            if loader_pass.accepts():
                strategy.hand_over(loader_pass, sys._getframe())
                yield batch
        strategy.finish_pass(loader_pass)

    def begin_pass(self) -> LoaderPass | None:
        """Start the next epoch, or return None if the local-steps strategy is not tracking this sampler's exchange.

        The caller must tell the strategy when the script's loop receives each batch.
        """
        strategy = current_local_steps()
        training = None if strategy is None else strategy.trainings.active
        if strategy is None or not isinstance(training, AttachedTraining) or training.exchange is not self._exchange:
            return None
        loader_pass = LoaderPass(self._next_share(), self._samples)

        def begin(loader_pass: LoaderPass) -> None:
            training.begin_pass(loader_pass, self._epoch, self._accumulation)
            strategy.trainings.process.note_plan(samples_per_step=self._batch_size * self._accumulation)

        loader_pass.on_first_draw = begin
        return loader_pass

    def _next_share(self) -> Iterator[list[int]]:
        """Yield this rank's batches for the next epoch, padding the last step with the epoch's first batches."""
        order = self._order(self._epoch)
        self._epoch += 1
        job, size = self._exchange.job, self._batch_size
        for step in range(self._steps):
            first = (step * job.workers + min(job.rank, job.workers - 1)) * self._accumulation
            for number in range(first, first + self._accumulation):
                start = number % self._batches * size
                yield order[start : start + size].tolist()

    def _order(self, epoch: int) -> torch.Tensor:
        if not self._shuffle:
            return torch.arange(self._samples, device="cpu")
        generator = torch.Generator().manual_seed(self._seed + epoch)
        return torch.randperm(self._samples, generator=generator, device="cpu")
