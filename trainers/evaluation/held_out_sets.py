"""Pools the held-out data of a job in which each worker has its own test set (`data.partition.name=own`).

Synchronous workers each evaluate their local set. A process that evaluates alone loads the other workers' sets by
calling the user's data function with their ranks.
"""

import hashlib
import math
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import Data
from gosgd.trainers.data.batch import Batch
from gosgd.trainers.data.custom.custom_dataset import reload_worker_shard
from gosgd.trainers.evaluation.held_out_digest import sample_checksums
from gosgd.trainers.run_files.run_summary import WorkerCoverage
from gosgd.trainers.torch_settings.rng_state import temporary_seed
from gosgd.utils.errors import one_line


class DatasetFingerprint(NamedTuple):
    """Identifies a held-out set. `size` is None if the dataset has no random access."""

    size: int | None
    checksums: list[int]


def fingerprint(data: Data) -> DatasetFingerprint:
    return DatasetFingerprint(data.test_size(), list(sample_checksums(data).values()))


def load_held_out_set(run: RunConfig, own: Data, rank: int, workers: int) -> Data:
    """Load another rank's test set, with the same preprocessing and device as this worker's dataset `own`."""
    with temporary_seed(0, own.device):  # preserve the training RNG state, because loading reseeds it
        data = reload_worker_shard(run.data, rank, workers, own.encoding())
    data.input_dtype = own.input_dtype
    return data.without_training_set().to(own.device)


class HeldOutSets:
    """Gives one worker access to the held-out sets of all workers.

    Args:
        fingerprints: size and checksums of each rank's set, or None if that worker has not started. Empty if all
            workers use the same dataset.
        report_omission: gets a message for each set that cannot be loaded.
    """

    def __init__(
        self,
        run: RunConfig,
        data: Data,
        rank: int,
        fingerprints: Sequence[DatasetFingerprint | None],
        report_omission: Callable[[str], None],
    ) -> None:
        self._run = run
        self._data = data
        self._rank = rank
        self._fingerprints = fingerprints
        self._report_omission = report_omission
        self._data_by_rank: dict[int, Data | None] = {rank: data}
        known_fingerprints = [entry for entry in fingerprints if entry is not None]
        self.differ_by_worker = any(entry != known_fingerprints[0] for entry in known_fingerprints)

    def digest(self) -> str:
        """Return a combined hash of all workers' held-out sets."""
        return hashlib.sha256(repr(self._fingerprints).encode()).hexdigest()[:16]

    def local_batches(self, most: int | None = None) -> Iterator[Batch]:
        """Return the batches of this worker's held-out set, which is the full set if all workers share it."""
        return self._data.test_batches(self._rank_sample_limit(most, self._rank))

    def batches(self, most: int | None = None) -> Iterator[Batch]:
        """Yield batches from all workers' held-out sets, optionally limited to about `most` samples in total."""
        self.load_all()
        for rank in sorted(self._data_by_rank):
            if (data := self._data_by_rank[rank]) is not None:
                yield from data.test_batches(self._rank_sample_limit(most, rank))

    def load_all(self) -> None:
        for rank in range(len(self._fingerprints)) if self.differ_by_worker else ():
            if rank not in self._data_by_rank:
                self._data_by_rank[rank] = self._load_peer_set(rank)

    def coverage(self) -> WorkerCoverage:
        """Return how many workers' sets were evaluated, and the ranks whose sets could not be loaded."""
        missing_ranks = sorted(rank for rank, data in self._data_by_rank.items() if data is None)
        return {"workers": len(self._fingerprints) - len(missing_ranks), "missing": missing_ranks}

    def _rank_sample_limit(self, max_samples: int | None, rank: int) -> int | None:
        """Return a rank's part of the sample limit: proportional to its set size, or equal if any size is unknown."""
        if max_samples is None or not self.differ_by_worker:
            return max_samples
        sizes = [entry.size for entry in self._fingerprints if entry is not None and entry.size is not None]
        if len(sizes) < len(self._fingerprints):
            return math.ceil(max_samples / len(self._fingerprints))
        return math.ceil(max_samples * sizes[rank] / sum(sizes))

    def _load_peer_set(self, rank: int) -> Data | None:
        try:
            data = load_held_out_set(self._run, self._data, rank, len(self._fingerprints))
            if self._fingerprints[rank] in (None, fingerprint(data)):
                return data
            problem = "it returns other samples than in that worker"
        except Exception as error:  # the user's code may raise anything if the files exist only on another host
            problem = one_line(str(error))
        self._report_omission(
            f"the metrics of the consensus model omit the held-out set of worker {rank}, because worker"
            f" {self._rank} cannot load it by calling {self._run.data.path} with RANK={rank}: {problem}; make it"
            " readable there, or use a synchronous method without exchange.local"
        )
        return None
