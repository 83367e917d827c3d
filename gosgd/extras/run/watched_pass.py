"""The base class with which both strategies track one iteration over a loader."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

Batch = Any
"""The sample indices of a batch, or a single index if the loader does not batch."""


class WatchedPass(Iterator[Batch]):
    """Replaces the iterator over a loader's batch sampler.

    A batch passes through three stages, and loaders may prefetch between them: the loader draws the batch's indices,
    then it calls `accepts` for the loaded batch, and finally the script's loop receives the batch.

    Attributes:
        samples: the length of the data set, or None if it cannot be indexed, like an `IterableDataset`.
        length: the number of batches, if known.
        is_wrapped: whether a library prefetches one batch, and itself reports when the loop receives a batch.
        is_exhausted: whether the loader has yielded its last batch.
        is_abandoned: whether the loop has dropped the iterator.
    """

    def __init__(self, sampler: Iterable[Batch], samples: int | None) -> None:
        self.sampler = sampler
        self.samples = samples
        self.length = None if samples is None else length_of(sampler)
        self.is_wrapped = False
        self.is_exhausted = False
        self.is_abandoned = False
        self._source = iter(sampler)

    def __next__(self) -> Batch:
        return next(self._source)

    def next_batch(self, load: Callable[[], Any]) -> Any:
        """Return the next batch. `load` fetches it from the real loader."""
        return load()

    def accepts(self) -> bool:
        """Return whether to use the oldest prefetched batch, rather than discard it."""
        return True

    def abandon(self) -> None:
        self.is_abandoned = True


def length_of(sized: Any) -> int | None:
    try:
        return len(sized)
    except TypeError, NotImplementedError:
        return None
