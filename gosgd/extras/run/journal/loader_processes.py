"""Records and restores the RNG states of DataLoader workers. Each batch carries the states it was loaded with."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

from torch.utils.data._utils.fetch import _MapDatasetFetcher

from gosgd.extras.run.journal.frames import Entry
from gosgd.extras.run.journal.generators import Generators
from gosgd.utils.patches import wrap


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
