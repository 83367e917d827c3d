"""Records the structure and shapes of batches, so that a replay does not have to load them.

Each batch carries the RNG states of the DataLoader worker that loaded it, which a replay restores.
"""

import functools
import itertools
import random
import threading
import weakref
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from types import FrameType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import DataLoader
from torch.utils.data._utils.fetch import _MapDatasetFetcher

from gosgd.extras.run.journal.frames import OPEN, Entry, Key
from gosgd.extras.run.journal.generators import Generators
from gosgd.extras.run.journal.layouts import MISSING, Layouts, without_values
from gosgd.extras.run.journal.places import place_of_call
from gosgd.extras.run.journal.recorder import JournalRecorder
from gosgd.extras.run.journal.stand_ins import Origin
from gosgd.extras.run.watched_pass import Batch, WatchedPass
from gosgd.utils.patches import wrap

_MAX_WAITING_BATCHES = 4096
"""Cap on the count of batches received but not yet trained on. A loop that exceeds it is an evaluation loop."""
_GENERATORS = (random.Random, np.random.Generator, np.random.RandomState, torch.Generator)
_DEPTH, _MAX_LIST_ITEMS = 4, 32


class BatchRequest(NamedTuple):
    """The indices of a batch, as sent to a DataLoader worker.

    Attributes:
        name: the name of the batch's journal entry.
        generators: in a replay, the RNG states with which the batch was originally loaded.
    """

    indices: Any
    name: str
    generators: Entry | None

    def __reduce__(self) -> Any:
        return _arrive, tuple(self)


class LoadedBatch:
    """A batch from a DataLoader worker, with the RNG states from before it was loaded.

    It defines `pin_memory` because the `DataLoader` calls that method on custom batch types.
    """

    def __init__(self, batch: Any, name: str, generators: Entry) -> None:
        self.batch = batch
        self.name = name
        self.generators = generators

    def pin_memory(self) -> LoadedBatch:
        from torch.utils.data._utils.pin_memory import pin_memory

        self.batch = pin_memory(self.batch)  # type: ignore[no-untyped-call, unused-ignore]
        return self


def _arrive(*fields: Any) -> BatchRequest:
    """Unpickle a request in a DataLoader worker, and patch torch's fetcher, as a spawned worker has no patches."""
    _patch_fetcher()
    return BatchRequest(*fields)


@functools.cache
def _patch_fetcher() -> None:
    generators = Generators()

    @wrap("torch", _MapDatasetFetcher, "fetch")
    def fetch(original: Callable[..., Any], fetcher: Any, request: Any) -> Any:
        if not isinstance(request, BatchRequest):
            return original(fetcher, request)
        if request.generators is not None:
            generators.write(request.generators)
        before = generators.read()
        return LoadedBatch(original(fetcher, request.indices), request.name, before)


class SkippingPass(WatchedPass):
    """An iteration over a loader that can skip loading batches in a replay.

    Attributes:
        place: the call site at which the script started the iteration.
        dataset: None for a library's loader that is not backed by a `DataLoader` on this rank.
        waiting: the number of batches that the loop has received but not trained on.
        processes: the number of DataLoader workers, or 0 if their RNG states are not recorded.
        may_skip: whether all state that the batches depend on can be restored, so that skipping is safe.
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
        skipped -= skipped % max(1, self.processes)  # send each batch to the same DataLoader worker as originally
        indices = next(itertools.islice(self._source, skipped, None))
        self._loading.append(self._drawn + skipped)
        self._drawn += skipped + 1
        return self._batches.order(self, indices) if self.processes else indices

    def next_batch(self, load: Callable[[], Any]) -> Any:
        return self._batches.next_batch(self, load)

    def accepts(self) -> bool:
        """Return False for a prefetched batch that has already been replaced by a placeholder."""
        if self._loading.popleft() < self._given:
            return False
        self._given += 1
        return True

    @property
    def can_skip(self) -> bool:
        """Whether the next batch can be skipped. The first and last never are, so the sampler starts and finishes."""
        return self.may_skip and self.length is not None and 0 < self._given < self.length - 1

    def skip(self) -> None:
        self._given += 1


class BatchRecorder:
    """Records or skips the batches of a script's loaders, and identifies the training loader.

    `is_far` returns whether the end of the replay is so far away that no real step will use the next batch.
    """

    def __init__(self, recorder: JournalRecorder, layouts: Layouts, is_far: Callable[[], bool]) -> None:
        self._recorder = recorder
        self._journal = recorder.journal
        self._layouts = layouts
        self._is_far_from_end = is_far
        self._thread = threading.get_ident()
        self.current: SkippingPass | None = None  # the loader iteration that provided the latest training batch
        self._training_candidate: SkippingPass | None = None
        self._longest_queue = 1
        self._processes = 0
        self._loaded: dict[str, deque[list[weakref.ref[Any]]]] = {}
        self._released: set[str] = set()
        self._last: dict[str, Entry] = {}

    @property
    def lead(self) -> int:
        """An upper bound on how many positions ahead the loop and its DataLoader workers prefetch."""
        return 4 * (self._longest_queue + self._processes) + 8

    # ---- loader iterations

    def begin_loading(self, frame: FrameType, position: int | None = None) -> None:
        """Record or restore the RNG states before a loader draws its shuffle order and its workers' seeds.

        If `position` is given, the entry is keyed by that position instead of the current one.
        """
        key = self._recorder.key_of_call(frame, "pass")
        self._recorder.follow_generators_permanently(key if position is None else key._replace(position=position))

    def new_pass(self, sampler: Iterable[Batch], samples: int | None, loader: Any, frame: FrameType) -> SkippingPass:
        loader_pass = SkippingPass(self, sampler, samples, loader, place_of_call(frame, "batch"))
        self._processes = max(self._processes, loader_pass.processes)
        return loader_pass

    def may_be_skipped(self, loader: DataLoader[Any]) -> bool:
        """Return False in a replay if the data set may have its own RNG, which advances only if samples are loaded."""
        return self._recorder.loop.trains or not any(
            isinstance(one, _GENERATORS) for one in _reachable([loader.dataset, loader.collate_fn], _DEPTH)
        )

    def hand_over(self, loader_pass: SkippingPass, may_train: bool) -> None:
        """Count a batch that the loop has received. With `may_train`, its loader may be the training loader."""
        loader_pass.waiting = min(_MAX_WAITING_BATCHES, loader_pass.waiting + 1)
        if may_train:
            self._training_candidate = loader_pass

    def begin_batch(self) -> None:
        """Count a batch as trained on, and update which loader is the training loader."""
        current, handing = self.current, self._training_candidate
        is_over = current is None or not current.waiting or (current.is_abandoned and not current.is_exhausted)
        if is_over and handing is not None and handing.waiting:
            self.current = current = handing
        if current is not None and current.waiting:
            self._longest_queue = max(self._longest_queue, current.waiting)
            current.waiting -= 1

    # ---- batches

    def order(self, loader_pass: SkippingPass, indices: Batch) -> BatchRequest:
        """Wrap a batch's indices for a DataLoader worker. In a replay, attach the recorded RNG states."""
        name = f"{loader_pass.place} {zlib.crc32(repr(indices).encode()):x}"
        return BatchRequest(indices, name, self._journal.find_ahead(name))

    def next_batch(self, loader_pass: SkippingPass, load: Callable[[], Any]) -> Any:
        """Return the next batch of `loader_pass`, or a placeholder if a replay can skip loading it."""
        if threading.get_ident() != self._thread:
            batch = load()
            return batch.batch if isinstance(batch, LoadedBatch) else batch
        recorder, journal, place = self._recorder, self._journal, loader_pass.place
        with recorder.unwatched:
            key = journal.key(place)
            if recorder.loop.is_behind and (batch := self._placeholder_batch(loader_pass, key)) is not MISSING:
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
                    self._record_batch(key, place, batch)
            return batch

    def _record_batch(self, key: Key, place: str, batch: Any) -> None:
        layouts, journal = self._layouts, self._journal
        layout = layouts.take_apart(place, batch)
        if not journal.replays:
            journal.add(key, layouts.entry_of(layout))
        if self._recorder.loop.is_behind:
            layouts.learn(place, layout)
            self._loaded.setdefault(place, deque(maxlen=self.lead)).append(list(map(weakref.ref, layout.tensors)))
            if journal.end == OPEN:
                self._last[place] = without_values(layouts.entry_of(layout))

    def _placeholder_batch(self, loader_pass: SkippingPass, key: Key) -> Any:
        place, current = loader_pass.place, self.current
        if not loader_pass.can_skip or not self._is_far_from_end() or self._journal.is_incomplete:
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
        """Return whether the script has freed any batch. If not, it may keep them all, as `itertools.cycle` does."""
        loaded = () if place in self._released else self._loaded.get(place, ())
        if any(all(tensor() is None for tensor in batch) for batch in loaded):
            self._released.add(place)
        return place in self._released

    def forget(self) -> None:
        """Free the memory that only a replay needs."""
        self._loaded.clear()
        self._last.clear()


def _reachable(values: Iterable[Any], depth: int) -> Iterator[Any]:
    """Yield `values`, their attributes up to `depth`, and the globals their `__getitem__` or `__call__` refer to."""
    for value in values:
        yield value
        if not depth or isinstance(value, type) or type(value).__name__ == "module":
            continue
        if isinstance(value, list | tuple):
            yield from _reachable(value[:_MAX_LIST_ITEMS], depth - 1)
            continue
        yield from _reachable(list(getattr(value, "__dict__", {}).values()), depth - 1)
        for function in (value, getattr(type(value), "__getitem__", None), type(value).__call__):
            if code := getattr(function, "__code__", None):
                yield from (function.__globals__.get(name) for name in code.co_names)  # type: ignore[union-attr]
