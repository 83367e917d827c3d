"""One iteration over a loader. It yields the script's own batches until a training lets it follow the job."""

from __future__ import annotations

import pickle
from collections import deque
from collections.abc import Callable, Iterable
from types import FrameType
from typing import Any

from gosgd.extras.run.local_steps.shared_epoch import SharedEpoch, share_record
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.ranks.status import Position
from gosgd.extras.run.watched_pass import Batch, WatchedPass

_TAKEN = -1
_LONGEST_HISTORY = 10_000
"""A pass that has drawn more batches without a backward pass is not that of a training."""


class LoaderPass(WatchedPass):
    """A pass whose batches can move between ranks, unless `samples` is None.

    Attributes:
        handed_over: batches that the loop has got.
        callers: the frames that have asked for the first batch, with their lines.
        on_first_draw: is called before the first batch is drawn. Loaders also make iterators that they never use.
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
                self._history = self._history if len(self._history) < _LONGEST_HISTORY else None
            self._drawn.append(self._next)
            self._next += 1
            return batch
        if own := self.shared.next_own(self._next):
            number, batch = own
            self._next = number + 1
        elif (batch := self.shared.take_from_others(self._held() + len(self._drawn))) is not None:
            number = _TAKEN
        else:
            raise StopIteration
        self._drawn.append(number)
        return batch

    def _held(self) -> int:
        """Return the batches that the loop will use before one that is accepted now."""
        return self._accepted - self.handed_over

    def accepts(self) -> bool:
        """Return whether the oldest batch that has been drawn is to be used. Another rank may have taken it."""
        number = self._drawn.popleft()
        is_used = self.shared is None or number == _TAKEN or self.shared.claim_own(number, self._held())
        self._accepted += is_used
        return is_used

    @property
    def is_complete(self) -> bool:
        """Whether the loop has got the last batch. Without `is_wrapped` this is known only after it asks for more."""
        return self.is_exhausted and not self._held()

    def abandon(self) -> None:
        super().abandon()
        self.callers = []

    def whole_share(self) -> list[Batch]:
        """Return all batches of the sampler, from the first one on."""
        if self._history is None:
            return []
        rest = list(self._source)
        self._source = iter(rest)
        return [*self._history, *rest]

    def follow(self, shared: SharedEpoch) -> None:
        """Take all further batches from an epoch of the job."""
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
    """Publishes this rank's share when a loader like that of the last epoch begins, before the first backward pass."""

    def __init__(self, ranks: Ranks) -> None:
        self._ranks = ranks
        self._expected: tuple[int | None, int | None] | None = None
        self._offered: Position | None = None

    def expect_like(self, loader_pass: LoaderPass) -> None:
        """Store the sizes of the training's loader, to recognize it in the next epoch."""
        self._expected = loader_pass.samples, loader_pass.length

    def offer(self, epoch: Position, loader_pass: LoaderPass) -> None:
        """Publish this rank's batches if a loader like the training's has just begun.

        This replaces an earlier offer, whose iteration may only have computed statistics.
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
