"""Records the layouts of batches, so that a replay need not load them."""

from __future__ import annotations

import itertools
import random
import threading
import weakref
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from types import FrameType
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from gosgd.extras.run.journal.frames import OPEN, Entry, Key
from gosgd.extras.run.journal.layouts import MISSING, Layouts, without_values
from gosgd.extras.run.journal.loader_processes import BatchRequest, LoadedBatch
from gosgd.extras.run.journal.places import place_of_call
from gosgd.extras.run.journal.recorder import JournalRecorder
from gosgd.extras.run.journal.stand_ins import Origin
from gosgd.extras.run.watched_pass import Batch, WatchedPass

_LONGEST_QUEUE = 4096
"""A loop that has got more batches without training on them is an evaluation."""
_GENERATORS = (random.Random, np.random.Generator, np.random.RandomState, torch.Generator)
_DEPTH, _LONGEST_LIST = 4, 32


class SkippingPass(WatchedPass):
    """An iteration over a loader that can skip the loading of batches in a replay.

    Args:
        loader: is None for a library's loader that has no `DataLoader` of this rank.
        place: of the script's call that has begun the pass.

    Attributes:
        waiting: the batches that the loop has got and has not trained on.
        processes: of the loader, if their generators are recorded.
        may_skip: whether all that its batches depend on can be restored.
    """

    def __init__(
        self, batches: BatchRecorder, sampler: Iterable[Batch], samples: int | None, loader: Any, place: str
    ) -> None:
        super().__init__(sampler, samples)
        self._batches = batches
        self.dataset = None if loader is None else loader.dataset
        self.place = place
        is_usual = self.length is not None and type(loader)._get_iterator is DataLoader._get_iterator
        self.processes = loader.num_workers if is_usual else 0
        self.may_skip = is_usual and batches.may_be_skipped(loader)
        self._drawn = self._given = 0
        self._loading: deque[int] = deque()
        self.waiting = 0

    def __next__(self) -> Batch:
        skipped = max(0, self._given - self._drawn)
        skipped -= skipped % max(1, self.processes)  # each batch goes to the process that had it the first time
        indices = next(itertools.islice(self._source, skipped, None))
        self._loading.append(self._drawn + skipped)
        self._drawn += skipped + 1
        return self._batches.order(self, indices) if self.processes else indices

    def next_batch(self, load: Callable[[], Any]) -> Any:
        return self._batches.next_batch(self, load)

    def accepts(self) -> bool:
        """Return False for a batch that was drawn ahead, and whose place a stand-in has taken."""
        if self._loading.popleft() < self._given:
            return False
        self._given += 1
        return True

    @property
    def can_skip(self) -> bool:
        """Whether the next batch can be left out. With the first and the last, the sampler begins and ends as usual."""
        return self.may_skip and self.length is not None and 0 < self._given < self.length - 1

    def skip(self) -> None:
        """Leave the next batch out."""
        self._given += 1


class BatchRecorder:
    """Follows the loaders of a script, and finds that of the training.

    Args:
        is_far: returns whether the steps for which the loop now loads will have no effect.

    Attributes:
        current: the pass of the current or last batch of the training.
    """

    def __init__(self, recorder: JournalRecorder, layouts: Layouts, is_far: Callable[[], bool]) -> None:
        self._recorder = recorder
        self._journal = recorder.journal
        self._layouts = layouts
        self._is_far = is_far
        self._thread = threading.get_ident()
        self.current: SkippingPass | None = None
        self._handing: SkippingPass | None = None
        self._longest_queue = 1
        self._processes = 0
        self._loaded: dict[str, deque[list[weakref.ref[Any]]]] = {}
        self._released: set[str] = set()
        self._last: dict[str, Entry] = {}

    @property
    def lead(self) -> int:
        """An upper bound on the positions by which the loop and its loader processes read ahead."""
        return 4 * (self._longest_queue + self._processes) + 8

    # ---- passes

    def begin_loading(self, frame: FrameType, position: int | None = None) -> None:
        """Record or restore the generators before a loader draws its order and its seeds.

        If `position` is given, the entry is that of this position.
        """
        key = self._recorder.key_of_call(frame, "pass")
        self._recorder.follow_generators_permanently(key if position is None else key._replace(position=position))

    def new_pass(self, sampler: Iterable[Batch], samples: int | None, loader: Any, frame: FrameType) -> SkippingPass:
        """Return the iterator over the batch sampler of a loader."""
        loader_pass = SkippingPass(self, sampler, samples, loader, place_of_call(frame, "batch"))
        self._processes = max(self._processes, loader_pass.processes)
        return loader_pass

    def may_be_skipped(self, loader: DataLoader[Any]) -> bool:
        """Return False if the samples may come from a generator of their own, which only loading them advances."""
        return self._recorder.loop.trains or not any(
            isinstance(one, _GENERATORS) for one in _reachable([loader.dataset, loader.collate_fn], _DEPTH)
        )

    def hand_over(self, loader_pass: SkippingPass, may_train: bool) -> None:
        """Count a batch that the loop has got. If it `may_train`, its loader may be that of the training."""
        loader_pass.waiting = min(_LONGEST_QUEUE, loader_pass.waiting + 1)
        if may_train:
            self._handing = loader_pass

    def begin_batch(self) -> None:
        """Count a batch as trained on, and update which loader is that of the training."""
        current, handing = self.current, self._handing
        is_over = current is None or not current.waiting or (current.is_abandoned and not current.is_exhausted)
        if is_over and handing is not None and handing.waiting:
            self.current = current = handing
        if current is not None and current.waiting:
            self._longest_queue = max(self._longest_queue, current.waiting)
            current.waiting -= 1

    # ---- batches

    def order(self, loader_pass: SkippingPass, indices: Batch) -> BatchRequest:
        """Return the indices of a batch for a loader process, in a replay with the recorded generator states."""
        name = f"{loader_pass.place} {zlib.crc32(repr(indices).encode()):x}"
        return BatchRequest(indices, name, self._journal.find_ahead(name))

    def next_batch(self, loader_pass: SkippingPass, load: Callable[[], Any]) -> Any:
        """Return the next batch of a pass, or a stand-in for it."""
        if threading.get_ident() != self._thread:
            batch = load()
            return batch.batch if isinstance(batch, LoadedBatch) else batch
        recorder, journal, place = self._recorder, self._journal, loader_pass.place
        with recorder.unwatched:
            key = journal.key(place)
            if recorder.loop.is_behind and (batch := self._stand_in(loader_pass, key)) is not MISSING:
                loader_pass.skip()
                return batch
            if recorder.loop.is_followed:
                recorder.follow_generators(key.beside("before"))
            batch = load()
            if isinstance(batch, LoadedBatch):
                with recorder.safeguard:
                    journal.add_passing(Key(key.position, batch.name), batch.generators)
                batch = batch.batch
            if loader_pass.length is not None and recorder.loop.is_followed:
                with recorder.safeguard:
                    self._note(key, place, batch)
            return batch

    def _note(self, key: Key, place: str, batch: Any) -> None:
        layouts, journal = self._layouts, self._journal
        layout = layouts.take_apart(place, batch)
        if not journal.replays:
            journal.add(key, layouts.entry_of(layout))
        if self._recorder.loop.is_behind:
            layouts.learn(place, layout)
            self._loaded.setdefault(place, deque(maxlen=self.lead)).append(list(map(weakref.ref, layout.tensors)))
            if journal.end == OPEN:
                self._last[place] = without_values(layouts.entry_of(layout))

    def _stand_in(self, loader_pass: SkippingPass, key: Key) -> Any:
        place, current = loader_pass.place, self.current
        if not loader_pass.can_skip or not self._is_far() or self._journal.is_incomplete:
            return MISSING
        if torch.is_grad_enabled() and not self._is_released(place):
            return MISSING
        entry = self._journal.find(key)
        if (
            entry is None
            and current is not None
            and (current.place, id(current.dataset)) == (place, id(loader_pass.dataset))
        ):
            entry = self._recorder.borrow(key, Origin.OWN, is_pass=True) or self._last.get(place)
        return MISSING if entry is None else self._layouts.build(place, entry, Origin.OWN)

    def _is_released(self, place: str) -> bool:
        """Return whether the script has dropped a batch. It may keep all of them, as `itertools.cycle` does."""
        loaded = () if place in self._released else self._loaded.get(place, ())
        if any(all(tensor() is None for tensor in batch) for batch in loaded):
            self._released.add(place)
        return place in self._released

    def forget(self) -> None:
        """Free all that only a replay needs."""
        self._loaded.clear()
        self._last.clear()


def _reachable(values: Iterable[Any], depth: int) -> Iterator[Any]:
    """Yield some objects, their attributes, and the global variables with which they compute a sample."""
    for value in values:
        yield value
        if not depth or isinstance(value, type) or type(value).__name__ == "module":
            continue
        if isinstance(value, list | tuple):
            yield from _reachable(value[:_LONGEST_LIST], depth - 1)
            continue
        yield from _reachable(list(getattr(value, "__dict__", {}).values()), depth - 1)
        for function in (value, getattr(type(value), "__getitem__", None), type(value).__call__):
            if code := getattr(function, "__code__", None):
                yield from (function.__globals__.get(name) for name in code.co_names)  # type: ignore[union-attr]
