"""One iteration over a loader, as far as both strategies follow it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

Batch = Any
"""The indices of the samples in a batch, or a single index if the loader makes no batches."""


class WatchedPass(Iterator[Batch]):
    """Takes the place of the iterator over a loader's batch sampler.

    A batch goes through three stages, between which loaders read ahead: the loader draws its indices, then `accepts`
    the loaded batch, and at last the loop gets it.

    Args:
        sampler: yields the indices of each batch.
        samples: length of the data set, or None if its batches have no numbers.

    Attributes:
        length: number of batches, if it is known.
        is_wrapped: whether a library reads one batch ahead, and tells when the loop gets a batch.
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
        """Return the next batch, which `load` takes from the loader."""
        return load()

    def accepts(self) -> bool:
        """Return whether the oldest batch that has been drawn is to be used."""
        return True

    def abandon(self) -> None:
        """Mark this iteration as dropped by the script's loop."""
        self.is_abandoned = True


def length_of(sized: Any) -> int | None:
    """Return the length of a data set or a sampler, or None if it has none."""
    try:
        return len(sized)
    except (TypeError, NotImplementedError):
        return None
