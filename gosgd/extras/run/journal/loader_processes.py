"""The random generators of loader processes. Each batch brings back the states with which it was loaded."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

from torch.utils.data._utils.fetch import _MapDatasetFetcher

from gosgd.extras.run.journal.frames import Entry
from gosgd.extras.run.journal.generators import Generators
from gosgd.utils.patches import wrap


class BatchRequest(NamedTuple):
    """The indices of a batch on their way to a loader process.

    Attributes:
        name: of its entry in the journal.
        generators: the states with which it was loaded the first time, if it has been.
    """

    indices: Any
    name: str
    generators: Entry | None

    def __reduce__(self) -> Any:
        return _arrive, tuple(self)


class LoadedBatch:
    """A batch from a loader process, with the generator states before it was loaded.

    torch calls `pin_memory` on a class that it does not know.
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
    """Patch torch's fetcher in the loader process that unpickles a request. A spawned one has no patches yet."""
    _patch_fetcher()
    return BatchRequest(*fields)


@functools.cache
def _patch_fetcher() -> None:
    generators = Generators()

    @wrap("torch", _MapDatasetFetcher, "fetch")
    def fetch(original: Callable[..., Any], fetcher: Any, order: Any) -> Any:
        if not isinstance(order, BatchRequest):
            return original(fetcher, order)
        if order.generators is not None:
            generators.write(order.generators)
        before = generators.read()
        return LoadedBatch(original(fetcher, order.indices), order.name, before)
