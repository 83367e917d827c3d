"""Job-wide data properties that workers must agree on: epoch length, data shards and held-out sets."""

import dataclasses
from statistics import fmean
from typing import Any

from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.gathering import gather
from gosgd.trainers.config import RunConfig, get_method_traits
from gosgd.trainers.data.base import Batches, CustomData, Data, split_options
from gosgd.trainers.data.sampling.partitions import OwnConfig
from gosgd.trainers.data.shards import ShardContents, count_shard_samples, shard_indices
from gosgd.trainers.data.target_pooling import pooled_scale, target_moments
from gosgd.trainers.evaluation.held_out_sets import DatasetFingerprint, HeldOutSets, fingerprint
from gosgd.trainers.run_data import store_pooled_target_scale
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.run_files.shard_records import write_shards
from gosgd.trainers.shared_batches import check_same_training_set, gather_epoch_lengths
from gosgd.utils.errors import UserError

_NEEDS_ALL_SETS_SINCE = 14
"""The first version of the run directory whose jobs stop if they cannot load a worker's held-out set."""


class JobShards:
    """Gathers and compares the workers' dataset statistics before training starts."""

    def __init__(self, run: RunConfig, directory: RunDirectory, job: Job, data: Data) -> None:
        self._run = run
        self._directory = directory
        self._data = data
        self._job = job
        self._traits = get_method_traits(run)
        self._partition = split_options(run.data).partition
        is_first_process = job.shard is None or job.shard.index == 0
        self._writes_shard_file = job.rank == min(job.local_ranks) and is_first_process
        self._fingerprints: list[DatasetFingerprint | None] = []

    def sync_epoch_length(self, batches: Batches) -> None:
        """Set the epoch length to the mean over all workers, if their datasets may differ in size.

        Otherwise the workers would take different numbers of steps, and synchronous training would deadlock.

        Raises:
            UserError: the workers have different data, but the method splits one global batch among them.
            TimeoutError: a required worker did not load its data in time.
        """
        if self._run.train.epochs is None or not self._epoch_lengths_may_differ():
            return
        has_own_shard, needs_all = self._partition is not None, self._traits.steps_together and not self._traits.rejoins
        lengths = gather_epoch_lengths(self._job, batches.job_epoch, batches, has_own_shard, needs_all)
        batches.job_epoch = fmean(lengths)
        if self._traits.divides_batches and not has_own_shard and min(lengths) < max(lengths):
            raise UserError(
                f"got epochs of {min(lengths):,} to {max(lengths):,} batches across the workers, expected the same data"
                " on every worker, because they split one global batch; if each worker loads its own shard, set"
                " data.partition.name=own and exchange.method=fully_sync"
            )

    def check_same_samples(self, batches: Batches) -> None:
        """On one host, the workers read the same files, so only a user's function can give them different data."""
        if isinstance(self._partition, OwnConfig) or not (isinstance(self._run.data, CustomData) or self._job.hosts):
            return
        is_divided = batches.needs_same_data or self._partition is not None or self._traits.divides_batches
        if is_divided:
            check_same_training_set(self._job, self._data.training_digest)

    def _epoch_lengths_may_differ(self) -> bool:
        if self._partition is not None and not isinstance(self._partition, OwnConfig):
            return False
        if self._job.elastic:  # not all hosts are present yet, so each host checks its epoch length at launch
            return False
        return isinstance(self._run.data, CustomData) or (self._job.hosts is not None and not self._traits.rejoins)

    def pool_target_scale(self) -> None:
        """Standardize regression targets with statistics pooled over all workers' data shards, once per run."""
        target_scale = self._data.preprocessing.target_scale
        if target_scale is None or not target_scale.of_one_shard:
            return
        all_moments = [
            moments for moments in gather(self._job, "targets", target_moments(self._data)) if moments is not None
        ]
        if num_missing := self._job.workers - len(all_moments):
            self._job.checks.fail(
                "late_workers",
                f"{num_missing} of {self._job.workers} workers have not loaded their data in time, so the targets"
                " cannot be standardized with the statistics of all shards; see their logs, and start the job again",
            )
        store_pooled_target_scale(self._data, self._directory, pooled_scale(all_moments))

    def record(self) -> None:
        """Write the size and class distribution of each data shard to the run directory.

        Raises:
            UserError: the workers have counted different numbers of classes in their own shards.
        """
        shards = []
        if isinstance(self._partition, OwnConfig):
            shards = self._gather_shard_contents()
        elif self._partition is not None and self._writes_shard_file:
            indices = shard_indices(self._data, self._partition, self._job.workers, self._run.seed)
            shards = [count_shard_samples(self._data, shard) for shard in indices]
        if self._writes_shard_file:
            write_shards(self._directory, shards, self._data.class_names)

    def held_out_sets(self) -> HeldOutSets:
        """Return access to all workers' test sets. Call `record` first, which gathers their sizes and checksums."""
        return HeldOutSets(self._run, self._data, self._job.rank, self._fingerprints, self._report_omitted_set)

    def _report_omitted_set(self, problem: str) -> None:
        if self._directory.first_version() >= _NEEDS_ALL_SETS_SINCE:
            self._job.checks.fail("omitted_held_out_data", problem)
        self._directory.add_notice(f"warning: {problem}")

    def _gather_shard_contents(self) -> list[ShardContents]:
        data = self._data
        local_shard_info: dict[str, Any] = {
            "contents": dataclasses.asdict(count_shard_samples(data)),
            "classes": data.classes,
            "test": fingerprint(data),
        }
        shard_infos = gather(self._job, "shard", local_shard_info)
        class_counts = {info["classes"] for info in shard_infos if info}
        if len(class_counts) > 1:
            raise UserError(
                f"the workers' shards have different numbers of classes ({min(class_counts)} to {max(class_counts)});"
                " set data.classes"
            )
        self._fingerprints = [DatasetFingerprint(*info["test"]) if info else None for info in shard_infos]
        return [ShardContents(**info["contents"]) if info else ShardContents(None, None) for info in shard_infos]
