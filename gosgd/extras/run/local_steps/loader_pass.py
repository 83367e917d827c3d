"""An iterator over a loader's batch sampler that can switch from the script's own batches to work stealing."""

import pickle
from collections import deque
from collections.abc import Callable, Iterable
from types import FrameType
from typing import Any

from gosgd.extras.run.local_steps.shared_epoch import SharedEpoch, share_record
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.ranks.status import Position
from gosgd.extras.run.watched_pass import Batch, WatchedPass

_STOLEN = -1
_MAX_HISTORY = 10_000
"""A loader that draws this many batches without a backward pass is assumed not to be the training loader."""


class LoaderPass(WatchedPass):
    """One iteration over a loader. Other ranks can steal its batches, unless `samples` is None.

    Attributes:
        handed_over: number of batches that the training loop has received.
        callers: the call stack that requested the first batch, as (frame, line number) pairs.
        on_first_draw: called before the first batch is drawn. Creating the iterator would be too early, because loaders
            also create iterators that they never use.
    """

    def __init__(self, sampler: Iterable[Batch], samples: int | None) -> None:
        super().__init__(sampler, samples)
        self.shared: SharedEpoch | None = None
        self.handed_over = 0
        self.callers: list[tuple[FrameType, int]] = []
        self.on_first_draw: Callable[[LoaderPass], None] | None = None
        self._history: list[Batch] | None = None if samples is None else []
        self._next = 0
        self._drawn: deque[int] = deque()
        self._accepted = 0

    def __next__(self) -> Batch:
        if self.on_first_draw is not None:
            begin, self.on_first_draw = self.on_first_draw, None
            begin(self)
        if self.shared is None:
            batch = next(self._source)
            if self._history is not None:
                self._history.append(batch)
                self._history = self._history if len(self._history) < _MAX_HISTORY else None
            self._drawn.append(self._next)
            self._next += 1
            return batch
        if own := self.shared.next_own(self._next):
            number, batch = own
            self._next = number + 1
        elif (batch := self.shared.take_from_others(self._held() + len(self._drawn))) is not None:
            number = _STOLEN
        else:
            raise StopIteration
        self._drawn.append(number)
        return batch

    def _held(self) -> int:
        """Return the number of batches that have been accepted but not yet delivered to the training loop."""
        return self._accepted - self.handed_over

    def accepts(self) -> bool:
        """Return whether to use the oldest prefetched batch. Another rank may have stolen it in the meantime."""
        number = self._drawn.popleft()
        is_used = self.shared is None or number == _STOLEN or self.shared.claim_own(number, self._held())
        self._accepted += is_used
        return is_used

    @property
    def is_complete(self) -> bool:
        """Whether the loop has received the last batch. Unless `is_wrapped`, this is known only at its next request."""
        return self.is_exhausted and not self._held()

    def abandon(self) -> None:
        super().abandon()
        self.callers = []

    def whole_share(self) -> list[Batch]:
        """Return all of the sampler's batches for this epoch, including those already drawn."""
        if self._history is None:
            return []
        rest = list(self._source)
        self._source = iter(rest)
        return [*self._history, *rest]

    def follow(self, shared: SharedEpoch) -> None:
        """Draw all remaining batches from `shared`, and claim the batches that were already accepted."""
        self.shared = shared
        for number in range(self._accepted):
            shared.claim_own(number, 0)

    def epoch(self) -> int | None:
        """Return the epoch that the script has given to the sampler with `set_epoch`."""
        sampler: Any = self.sampler
        while sampler is not None:
            if isinstance(epoch := getattr(sampler, "epoch", None), int):
                return epoch
            sampler = getattr(sampler, "batch_sampler", getattr(sampler, "sampler", None))
        return None


class EarlyOffers:
    """Publishes this rank's batches for stealing as soon as an epoch starts, before its first backward pass."""

    def __init__(self, ranks: Ranks) -> None:
        self._ranks = ranks
        self._expected: tuple[int | None, int | None] | None = None
        self._offered: Position | None = None

    def expect_like(self, loader_pass: LoaderPass) -> None:
        """Remember the training loader's sample and batch counts, to recognize that loader in the next epoch."""
        self._expected = loader_pass.samples, loader_pass.length

    def offer(self, epoch: Position, loader_pass: LoaderPass) -> None:
        """Publish this rank's batches if a loader that matches the training loader has just yielded its first batch.

        This replaces an earlier list for the same epoch, which may have come from a pass that only computed statistics.
        """
        ranks = self._ranks
        if (
            loader_pass.handed_over != 1
            or ranks.is_extra_worker
            or (loader_pass.samples, loader_pass.length) != self._expected
        ):
            return
        name, record = share_record(epoch, ranks.rank), pickle.dumps((loader_pass.samples, loader_pass.whole_share()))
        if self._offered == epoch:
            ranks.board.replace(name, record)
        elif ranks.board.put(name, record):
            self._offered = epoch
