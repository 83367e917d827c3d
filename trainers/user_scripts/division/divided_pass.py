"""One iteration over a loader, whose batches may be larger or smaller parts of the samples of all ranks."""

from __future__ import annotations

import copy
import itertools
import threading
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from gosgd.trainers.user_scripts.division.all_shares import AllShares
from gosgd.trainers.user_scripts.local_steps.loader_pass import LoaderPass
from gosgd.trainers.user_scripts.local_steps.shared_epoch import Batch
from gosgd.trainers.user_scripts.ranks.ranks import Ranks

Parts = Mapping[int, int]
"""The samples of each rank in one batch."""

_LONGEST_QUEUE = 4096
"""A loop that has got more batches without training on them is an evaluation."""


class Piece(NamedTuple):
    """A batch of this rank.

    Attributes:
        number: in its epoch.
        size: its samples; 0 if that is not known.
        usual_size: the samples that it has under torchrun.
        parts: by which it was cut, or None if it is the batch of this rank's sampler.
        is_stand_in: whether it only lets a restarted script repeat a step.
    """

    number: int
    size: int
    usual_size: int
    parts: Parts | None = None
    is_stand_in: bool = False


class DividedPass(LoaderPass):
    """Cuts the samples of all ranks anew for each batch. Loaders read ahead, so new parts hold from a later batch on.

    Args:
        place: of the script's call that has begun the pass.

    Attributes:
        plans: the number of a batch, and the parts from there on; in ascending order.
        waiting: the batches that the loop has got, and has not trained on.
        own_samples, usual_samples: all that the loop has got, and those that it would have got under torchrun.
        obstacle: why the batches cannot be cut, or an empty text.
        small_size: returns the size to which a restarted script may shrink its batches, or 0.
        choose_batch: takes the place of `next_batch`.
    """

    def __init__(self, sampler: Iterable[Batch], samples: int | None, dataset: Any, ranks: Ranks, place: int) -> None:
        super().__init__(sampler, samples)
        self._ranks = ranks
        self._thread = threading.get_ident()
        self.dataset = dataset
        self.place = place
        self.shares: AllShares | None = None
        self.plans: list[tuple[int, Parts | None]] = []
        self.waiting: deque[Piece] = deque(maxlen=_LONGEST_QUEUE)
        self.obstacle = "" if samples is not None else "the loader is a stream, or does not draw samples in order"
        self.small_size: Callable[[], int] = lambda: 0
        self.choose_batch: Callable[[Callable[[], Any]], Any] = lambda load: load()
        self._loading: deque[Piece] = deque()
        self._loaded: deque[Piece] = deque(maxlen=_LONGEST_QUEUE)
        self._wanted = self.own_samples = self.usual_samples = 0

    @property
    def drawn(self) -> int:
        """The number of the first batch whose indices are still open."""
        return max(self._next, self._wanted) + (0 if self.shares is None else self.shares.first)

    def parts_of(self, number: int, usual_size: int) -> Parts | None:
        """Return the parts of a batch. A short one at the end of an epoch is not cut."""
        if self.shares is None or usual_size != self.shares.batch_size:
            return None
        return next((parts for first, parts in reversed(self.plans) if first <= number), None)

    def next_batch(self, load: Callable[[], Any]) -> Any:
        """Return the next batch, or its stand-in."""
        return self.choose_batch(load)

    def __next__(self) -> Batch:
        if self.samples is None:
            self._loading.append(Piece(self._next, 0, 0))
            self._next += 1
            return next(self._source)
        if self.shares is None:
            self.shares = AllShares(self.sampler, self._ranks.size)
            self.obstacle = self.shares.obstacle
            if self.on_first_draw is not None:
                self.on_first_draw(self)
        if threading.get_ident() != self._thread:
            self.obstacle = "another thread reads the loader"
        own = next(itertools.islice(self._source, max(0, self._wanted - self._next), None))
        number = self.drawn
        self._next = max(self._next, self._wanted) + 1
        if self.shares.obstacle:
            self._loading.append(Piece(number, 0, 0))
            return own
        batch, parts = own, self.parts_of(number, len(own))
        if small := self.small_size():
            batch, parts = own[:small], None
        elif parts is not None:
            batch = self._cut(number, own, parts)
        self._loading.append(Piece(number, len(batch), len(own), parts, is_stand_in=bool(small)))
        return batch

    def _cut(self, number: int, own: Batch, parts: Parts) -> Batch:
        assert self.shares is not None
        ranks, row = self._ranks, self.shares.row(number)
        if row[ranks.visible_rank] != own:
            self.obstacle = "the sampler changes during an epoch"
        start = sum(size for rank, size in parts.items() if rank < ranks.rank)
        samples = list(itertools.chain(*row))
        # A rank without a part still has to run the script's step.
        return samples[start : start + parts.get(ranks.rank, 0)] or own[: max(2, min(filter(None, parts.values())))]

    def accepts(self) -> bool:
        """Return whether the oldest batch that has been drawn is to be used. A stand-in may have taken its place."""
        piece = self._loading.popleft()
        if self.shares is not None and piece.number - self.shares.first < self._wanted:
            return False
        self._loaded.append(piece)
        self._wanted += 1
        return True

    @property
    def last_loaded(self) -> Piece | None:
        """The newest batch that the loop has not got yet."""
        return self._loaded[-1] if self._loaded else None

    def as_stand_in(self, batch: Any) -> tuple[Piece, Any] | None:
        """Return the arguments of `stand_in` for the batch that was loaded last, or None if it cannot be copied."""
        try:
            return self._loaded[-1], copy.deepcopy(batch)
        except (TypeError, RuntimeError):
            return None

    def stand_in(self, piece: Piece, batch: Any) -> Any:
        """Return a copy of an earlier batch in place of the next one, or None if that has to be loaded.

        The last batch is always loaded, so that the loader and the sampler end as usual.
        """
        if self.shares is None or self.length is None or self._wanted >= self.length - 1:
            return None
        self._loaded.append(piece._replace(number=self._wanted + self.shares.first, parts=None, is_stand_in=True))
        self._wanted += 1
        return copy.deepcopy(batch)

    def hand_over(self) -> None:
        """Take note that the loop gets the oldest batch."""
        self.waiting.append(self._loaded.popleft())
        self.own_samples += self.waiting[-1].size
        self.usual_samples += self.waiting[-1].usual_size

    @property
    def pieces(self) -> list[Piece]:
        """The batches that are on their way to the model."""
        return [*self.waiting, *self._loaded, *self._loading]
