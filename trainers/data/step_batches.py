"""The interface of the iterators that `worker.batches` returns."""

import contextlib
from abc import abstractmethod
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from torch import Tensor

from gosgd.gossip.methods.balanced_sync.exchange import Part
from gosgd.trainers.data.base import Batches
from gosgd.trainers.data.batch_parts import BatchSliceLoader


class StepBatches(Iterator[Any]):
    """Yields this process's part of a worker's micro-batches on its device, without end.

    Attributes:
        stream: the resumable order of the samples. With `balanced_sync`, it has the global batches.
        batch_size: of one of the worker's micro-batches. `balanced_sync` does not exceed it.
        samples: how many the worker has drawn in this process's steps.
        drawn_early: whether the loop has taken a batch before its first step.
        measure_wait: times the loading. The worker sets it before the first step.
        slice_loader: with `balanced_sync`, loads only this worker's part of a global batch.
    """

    stream: Batches
    batch_size: int
    batches_per_step: int
    samples = 0
    drawn_early = False
    measure_wait: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext
    slice_loader: BatchSliceLoader | None = None

    @property
    @abstractmethod
    def steps_per_epoch(self) -> float | None:
        """The steps in which all workers together draw the data once; None without a length."""

    def steps_in(self, epochs: float) -> int:
        assert self.steps_per_epoch is not None
        return max(1, round(epochs * self.steps_per_epoch))

    @abstractmethod
    def start(self, generation: int) -> None:
        """Call this before the first step. Each restart of a worker has its own sample order."""

    def weigh(self, count: int) -> Sequence[float | Tensor]:
        """Return the share of each of the next `count` batches in their mean loss."""
        return [1 / count] * count

    def load_global_batch(self, step: int) -> int:
        """With `balanced_sync`, prepare the batch of a step, and return its number of samples."""
        raise NotImplementedError

    def select(self, part: Part) -> float | Tensor:
        """Make a part of the global batch the next batch, and return its share in the mean loss."""
        raise NotImplementedError

    def close(self) -> None:
        """Shut down the DataLoader workers."""
        self.stream.close()
        if self.slice_loader is not None:
            self.slice_loader.close()
