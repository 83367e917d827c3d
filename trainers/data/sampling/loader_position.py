"""Resumes a pass over a DataLoader that controls its own order, and stops if samples would be lost."""

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from gosgd.trainers.data.sampling.iterable_dataset import StatefulShardedDataset
from gosgd.trainers.data.sampling.stream_checks import begins_with, digest, has_incomplete_state
from gosgd.trainers.torch_settings.rng_state import get_rng_states, preserve_rng_state, set_rng_states
from gosgd.utils.checks import Checks

_CPU = torch.device("cpu")


class LoaderPosition:
    """Restores the `state_dict` of a loader or its stream. Without one, it replays the pass and discards its batches.

    The replay begins with the global RNGs of the original pass, and its last batch must match the saved checksum.
    A stream is also replayed if its `state_dict` is incomplete, as that of a shuffled Hugging Face data set is.

    Args:
        reader: the process's rank, the numbers that determine its share of the data, and its batch size. A state that
            another reader saved does not apply.
        has_shared_order: whether all readers split the same sequence, in which any of them can find its position.

    Attributes:
        share_digest: publishes a checksum under a name, and returns those that other readers have published.
    """

    def __init__(self, source: DataLoader[Any], reader: list[int], has_shared_order: bool = False) -> None:
        self._source, self._reader, self._name = source, reader, type(source.dataset).__name__
        self._is_stream = isinstance(source.dataset, IterableDataset)
        self._has_shared_order = has_shared_order
        self.checks = Checks()
        self.share_digest: Callable[[str, int], Iterable[int]] | None = None
        self._saved: dict[str, Any] = {}
        self._pass: dict[str, Any] | None = None
        self._stateful: Any = None

    def state_dict(self) -> dict[str, Any]:
        if self._pass is None:
            return self._saved
        return self._pass if self._stateful is None else self._pass | {"state": self._stateful.state_dict()}

    def replay_state(self) -> dict[str, Any]:
        """Return a state that makes a resume replay the pass, even if the loader has `state_dict`."""
        return self._pass or {}

    def checksum_state(self) -> dict[str, Any]:
        """Return `replay_state` for a pass that does not use the global RNGs."""
        return {key: value for key, value in (self._pass or self._saved).items() if key in ("reader", "digest")}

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
        if saved and saved["reader"] != self._reader:
            if (
                self._is_stream
                and position
                and not self._has_shared_order
                and saved["reader"][1:-1] != self._reader[1:-1]
            ):
                self.checks.fail(
                    "stream_position",
                    f"got another number of processes than before the resume, expected the same, because {self._name}"
                    " splits itself among them, and samples would be repeated or skipped; restore the number, or let"
                    " gosgd split the stream",
                )
            saved = {}
        if self._stateful is None:
            saved = {key: value for key, value in saved.items() if key != "state"}
        if not saved:
            return self._with_digests(read(loader)), 0
        has_stream_state = isinstance(loader.dataset, StatefulShardedDataset)
        if "state" not in saved or (has_stream_state and has_incomplete_state(self._source)):
            batches, skipped = self._replay(loader, read, position, saved)
            if saved.get("digest") in (None, self._pass["digest"]):
                return batches, skipped
            if "state" not in saved:
                self.checks.fail(
                    "stream_position",
                    f"got other batches from {self._name} than before the resume, so samples would be repeated or"
                    " skipped; seed its random generators, or restore its data",
                )
                return batches, skipped
        self._stateful.load_state_dict(saved["state"])
        return self._with_digests(read(loader)), position

    def compare_first_sample(self, epoch: int, seed: int, checksum: int) -> None:
        """Stop if this reader is about to split another stream than its peers. `seed` is that of the pass."""
        others = () if self.share_digest is None else self.share_digest(f"stream-{epoch}", checksum)
        # A stream of unseeded random samples differs too, but loses nothing.
        if any(other != checksum for other in others) and begins_with(self._source, seed, checksum):
            self.checks.fail(
                "stream_split_twice",
                f"got different samples from {self._name} on each worker, expected the same, because gosgd gives each"
                " worker only its share and drops the rest; if the stream splits itself by rank, set data.shard=false,"
                " or pass shard=False to worker.batches",
            )

    def _replay(
        self, loader: Any, read: Callable[[DataLoader[Any]], Iterator[Any]], position: int, saved: dict[str, Any]
    ) -> tuple[Iterator[Any], int]:
        assert self._pass is not None
        self._pass["rng"] = saved.get("rng", self._pass["rng"])
        with preserve_rng_state():
            set_rng_states(self._pass["rng"], _CPU)
            batches = self._with_digests(read(loader))
            return batches, sum(1 for _ in islice(batches, position))

    def _with_digests(self, batches: Iterator[Any]) -> Iterator[Any]:
        for batch in batches:
            if self._is_stream and self._pass is not None:  # now, because the loop may change the batch in place
                self._pass["digest"] = digest(batch)
            yield batch
