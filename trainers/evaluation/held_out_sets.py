"""Pools the held-out data of a job in which each worker has its own test set (`data.partition.name=own`).

Lockstep workers each evaluate their own set. A process that evaluates alone loads the sets of the others by calling the
user's data function with their ranks.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import Data
from gosgd.trainers.data.batch import Batch
from gosgd.trainers.data.custom.custom_dataset import reload_own_shard
from gosgd.trainers.evaluation.held_out_digest import sample_checksums
from gosgd.trainers.run_files.run_summary import Coverage
from gosgd.trainers.torch_settings.rng_state import seeded
from gosgd.utils.errors import one_line


class Fingerprint(NamedTuple):
    """Identifies a held-out set. `size` is None without random access."""

    size: int | None
    checksums: list[int]


def fingerprint(data: Data) -> Fingerprint:
    """Return the fingerprint of the held-out samples."""
    return Fingerprint(data.test_size(), list(sample_checksums(data).values()))


def load_held_out_set(run: RunConfig, own: Data, rank: int, workers: int) -> Data:
    """Load another worker's held-out set with the encoding and on the device of `own`."""
    with seeded(0, own.device):  # loading reseeds the generators that training uses
        data = reload_own_shard(run.data, rank, workers, own.encoding())
    return data.without_training_set().to(own.device)


class HeldOutSets:
    """The held-out data of a job, as one worker sees it.

    Args:
        fingerprints: by rank, with None for a worker that has not started. Empty if the workers share a data set.

    Attributes:
        are_separate: whether the workers have different sets.
    """

    def __init__(
        self,
        run: RunConfig,
        data: Data,
        rank: int,
        fingerprints: Sequence[Fingerprint | None],
        warn: Callable[[str], None],
    ) -> None:
        self._run = run
        self._data = data
        self._rank = rank
        self._fingerprints = fingerprints
        self._warn = warn
        self._loaded: dict[int, Data | None] = {rank: data}
        known = [one for one in fingerprints if one is not None]
        self.are_separate = any(one != known[0] for one in known)

    def digest(self) -> str:
        """Return a digest of all separate sets."""
        return hashlib.sha256(repr(self._fingerprints).encode()).hexdigest()[:16]

    def own_batches(self, most: int | None = None) -> Iterator[Batch]:
        """Return this worker's part of `batches`, which is everything unless the sets are separate."""
        return self._data.test_batches(self._share(most, self._rank))

    def batches(self, most: int | None = None) -> Iterator[Batch]:
        """Yield the held-out samples of the whole job, or about `most` of them."""
        for rank in range(len(self._fingerprints)) if self.are_separate else [self._rank]:
            if rank not in self._loaded:
                self._loaded[rank] = self._load(rank)
            if (data := self._loaded[rank]) is not None:
                yield from data.test_batches(self._share(most, rank))

    def coverage(self) -> Coverage:
        """Return which of the separate sets `batches` has included."""
        missing = sorted(rank for rank, data in self._loaded.items() if data is None)
        return {"workers": len(self._fingerprints) - len(missing), "missing": missing}

    def _share(self, most: int | None, rank: int) -> int | None:
        """Divide a sample limit in proportion to the sizes of the sets, or evenly if a size is unknown."""
        if most is None or not self.are_separate:
            return most
        sizes = [one.size for one in self._fingerprints if one is not None and one.size is not None]
        if len(sizes) < len(self._fingerprints):
            return math.ceil(most / len(self._fingerprints))
        return math.ceil(most * sizes[rank] / sum(sizes))

    def _load(self, rank: int) -> Data | None:
        try:
            data = load_held_out_set(self._run, self._data, rank, len(self._fingerprints))
            if self._fingerprints[rank] in (None, fingerprint(data)):
                return data
            problem = "it returns other samples than in that worker"
        except Exception as error:  # the user's code may raise anything if the files exist only on another host
            problem = one_line(str(error))
        self._warn(
            f"warning: the metrics of the consensus model omit the held-out set of worker {rank}, because worker"
            f" {self._rank} cannot load it by calling {self._run.data.path} with RANK={rank}: {problem}; make it"
            " readable there, or use a synchronous method without exchange.local"
        )
        return None
