"""Resumes a pass over a DataLoader that controls its own order, and warns if that fails."""

from __future__ import annotations

import logging
import zlib
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader, IterableDataset

from gosgd.trainers.data.custom.iterable_dataset import StatefulShardedDataset
from gosgd.trainers.torch_settings.rng_state import get_rng_states, preserve_rng_state, set_rng_states

_log = logging.getLogger("gosgd")
_CPU = torch.device("cpu")
_DIGEST_ELEMENTS = 256


class LoaderPosition:
    """Restores the `state_dict` of a loader or its stream. Without one, it replays the pass and discards its batches.

    The replay begins with the global RNGs of the original pass, and its last batch must match the saved checksum.

    Args:
        reader: identifies the process and its share of the data. A state that another reader saved does not apply.
    """

    def __init__(self, source: DataLoader[Any], reader: list[int]) -> None:
        self._reader, self._name = reader, type(source.dataset).__name__
        self._is_stream = isinstance(source.dataset, IterableDataset)
        self._saved: dict[str, Any] = {}
        self._pass: dict[str, Any] | None = None
        self._stateful: Any = None

    def state_dict(self) -> dict[str, Any]:
        if self._pass is None:
            return self._saved
        return self._pass if self._stateful is None else {"reader": self._reader, "state": self._stateful.state_dict()}

    def replay_state(self) -> dict[str, Any]:
        """Return a state that makes a resume replay the pass, even if the loader has `state_dict`."""
        return self._pass or {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._saved, self._pass, self._stateful = state, None, None  # which also ends a stateful loader's workers

    def reseed(self) -> None:
        """Expect another order from now on, unless the loader has a state."""
        state = self.state_dict()
        self.load_state_dict(state if "state" in state else {})

    def begin_pass(
        self, loader: Any, read: Callable[[DataLoader[Any]], Iterator[Any]], position: int
    ) -> tuple[Iterator[Any], int]:
        """Return the batches of a pass, and how many of those before `position` they already omit."""
        saved, self._saved = self._saved, {}
        # With DataLoader workers, a stream's state is in their copies, which only a stateful loader collects.
        has_stateful_stream = isinstance(loader.dataset, StatefulShardedDataset) and not loader.num_workers
        self._stateful = loader if hasattr(loader, "state_dict") else loader.dataset if has_stateful_stream else None
        self._pass = {"reader": self._reader, "rng": get_rng_states(_CPU), "digest": None}
        if saved and (saved["reader"] != self._reader or ("state" in saved and self._stateful is None)):
            if self._is_stream or "state" in saved:
                self._warn("it was saved by another process, or with another loader, batch size or number of workers")
            saved = {}
        if "state" in saved:
            self._stateful.load_state_dict(saved["state"])
            return self._with_digests(read(loader)), position
        if not saved:
            return self._with_digests(read(loader)), 0
        self._pass["rng"] = saved["rng"]
        with preserve_rng_state():
            set_rng_states(saved["rng"], _CPU)
            batches = self._with_digests(read(loader))
            skipped = sum(1 for _ in islice(batches, position))
        if self._pass["digest"] != saved["digest"]:
            self._warn("reading it again gave other batches; give it state_dict and load_state_dict, or its own RNG")
        return batches, skipped

    def _with_digests(self, batches: Iterator[Any]) -> Iterator[Any]:
        for batch in batches:
            if self._is_stream and self._pass is not None:  # now, because the loop may change the batch in place
                self._pass["digest"] = _digest(batch)
            yield batch

    def _warn(self, reason: str) -> None:
        _log.warning(
            "the position in %s is not restored, so samples may be repeated or skipped: %s", self._name, reason
        )


def _digest(batch: Any) -> int:
    checksum = 0
    for leaf in tree_leaves(dict(batch) if hasattr(batch, "keys") else batch):
        if isinstance(leaf, Tensor) and leaf.is_cpu and leaf.layout == torch.strided and not leaf.is_nested:
            leaf = leaf.detach().flatten()[:: leaf.numel() // _DIGEST_ELEMENTS + 1].tolist()
        if isinstance(leaf, list | str | bytes | int | float):
            checksum = zlib.crc32(repr(leaf).encode(), checksum)
    return checksum
