"""Spares a restarted script the loading of the batches that it repeats."""

from __future__ import annotations

import contextlib
import copy
import itertools
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from gosgd.trainers.user_scripts.watched_pass import Batch, WatchedPass

_LONGEST_QUEUE = 4096
"""A loop that has got more batches without training on them is an evaluation."""


class SkippingPass(WatchedPass):
    """A pass that can give a copy of an earlier batch in place of the next one.

    Args:
        place: of the script's call that has begun the pass.
        choose: takes the place of `next_batch`.

    Attributes:
        waiting: for each batch that the loop has got and has not trained on, whether it is a stand-in.
    """

    def __init__(
        self,
        sampler: Iterable[Batch],
        samples: int | None,
        dataset: Any,
        place: int,
        choose: Callable[[SkippingPass, Callable[[], Any]], Any],
    ) -> None:
        super().__init__(sampler, samples)
        self.dataset = dataset
        self.place = place
        self._choose = choose
        self._drawn = self._given = 0
        self._loading: deque[int] = deque()
        self._loaded: deque[bool] = deque(maxlen=_LONGEST_QUEUE)
        self.waiting: deque[bool] = deque(maxlen=_LONGEST_QUEUE)

    def __next__(self) -> Batch:
        skipped = max(0, self._given - self._drawn)
        batch = next(itertools.islice(self._source, skipped, None))
        self._loading.append(self._drawn + skipped)
        self._drawn += skipped + 1
        return batch

    def next_batch(self, load: Callable[[], Any]) -> Any:
        return self._choose(self, load)

    def accepts(self) -> bool:
        """Return False for a batch that was drawn ahead, and whose place a stand-in has taken."""
        if self._loading.popleft() < self._given:
            return False
        self._loaded.append(False)
        self._given += 1
        return True

    def skip(self) -> bool:
        """Leave the next batch out, unless it is the last one. With that the loader and the sampler end as usual."""
        if self.length is None or self._given >= self.length - 1:
            return False
        self._loaded.append(True)
        self._given += 1
        return True

    def hand_over(self) -> None:
        """Take note that the loop gets the oldest batch."""
        self.waiting.append(bool(self._loaded) and self._loaded.popleft())


class StandInBatches:
    """Finds the loader of the training, and lets it give one batch again and again.

    Args:
        is_far: returns whether the steps that the loop now loads will have no effect.

    Attributes:
        current: the pass of the present or last batch.
        is_any_batch: whether an earlier output can answer the present batch. With other targets, its loss would be
            far off.
    """

    def __init__(self, is_far: Callable[[], bool]) -> None:
        self._is_far = is_far
        self.current: SkippingPass | None = None
        self.is_any_batch = True
        self._handing: SkippingPass | None = None
        self._longest_queue = 1
        self._kept: tuple[Any, Any] | None = None

    @property
    def lead(self) -> int:
        """The distance of positions over which the loop may hold its batches."""
        return 4 * self._longest_queue + 8

    def new_pass(self, sampler: Iterable[Batch], samples: int | None, dataset: Any, place: int) -> SkippingPass:
        """Return the iterator over the batch sampler of a loader."""
        return SkippingPass(sampler, samples, dataset, place, self._choose)

    def hand_over(self, loader_pass: SkippingPass, may_train: bool) -> None:
        """Take note that a loop gets a batch, which is not one of an evaluation if it `may_train`."""
        loader_pass.hand_over()
        if may_train:
            self._handing = loader_pass

    def begin_batch(self) -> None:
        """Take note of the first forward pass after a backward pass. Loaders and loops may have read ahead."""
        current, handing = self.current, self._handing
        is_over = current is None or not current.waiting or (current.is_abandoned and not current.is_exhausted)
        if is_over and handing is not None and handing.waiting:
            self.current = current = handing
        self.is_any_batch = True
        if current is not None and current.waiting:
            self._longest_queue = max(self._longest_queue, len(current.waiting))
            self.is_any_batch = current.waiting.popleft() or current.samples is None

    def _choose(self, loader_pass: SkippingPass, load: Callable[[], Any]) -> Any:
        current = self.current
        is_alike = current is not None and loader_pass.dataset is current.dataset and loader_pass.place == current.place
        if not is_alike or not self._is_far():
            return load()
        if self._kept is not None and self._kept[0] is loader_pass.dataset and loader_pass.skip():
            return copy.deepcopy(self._kept[1])
        batch = load()
        if self._kept is None or self._kept[0] is not loader_pass.dataset:
            with contextlib.suppress(TypeError, RuntimeError):
                self._kept = loader_pass.dataset, copy.deepcopy(batch)
        return batch

    def forget(self) -> None:
        """Free the kept batch."""
        self._kept = None
