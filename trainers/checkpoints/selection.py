"""Selection of the checkpoints to keep and of the checkpoint from which each worker resumes.

Each worker writes separate checkpoints, because the workers' weights differ. In-flight gossip messages are not saved,
so a resume reassigns the push-sum weights (each worker's coefficient in the model average).
"""

import contextlib
import logging
import math
import os
import re
import statistics
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any, Literal

from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers.checkpoints.file_format import CheckpointMetadata, read, read_metadata, to_tensor_file
from gosgd.trainers.checkpoints.tensor_file import ShardWriters, TensorFile
from gosgd.utils.errors import UserError
from gosgd.utils.format_versions import NewerFormatError
from gosgd.utils.guarded_folders import check_folder_of
from gosgd.utils.usable_memory import free_memory

_log = logging.getLogger("gosgd")
_FILE_NAME_PATTERN = re.compile(r"step-(\d{1,18})\.safetensors")
_FOLDER_NAME_PATTERN = re.compile(r"worker-(\d{1,9})")
CHECKPOINTS_TO_KEEP = 2
"""Number of checkpoints kept per worker. In synchronous training, a step counts only if all workers saved it."""
_MAX_INCOMPLETE_STEPS = 32
"""Limit on the extra checkpoints that a worker keeps for recent steps that some other worker has not saved yet."""
_MAX_COPY_SHARE = 1 / 2
"""Share of the free host memory that the copies for background writes may take. Training needs some for its peaks."""
_SLOW_WRITE_WARNING_S = 1.0
"""Log a warning if training waits longer than this for the previous checkpoint to be written."""

Checkpoint = tuple[CheckpointMetadata, dict[str, Any]]


@dataclass(frozen=True)
class CommonStep:
    """The step from which all workers of a synchronous method resume."""

    step: int
    source_ranks: tuple[int, ...]  # for each rank, the rank whose checkpoint file it loads


class Checkpoints:
    """Writes the checkpoints of one worker in the background, and reads those of all workers.

    Args:
        folder: `checkpoints/` of the run directory.
        together: number of workers that must resume from the same step; 0 if each worker resumes independently.
        writers: coordinates the FSDP2 processes that each write their shard to the same file.
        interval: `run.checkpoint_every`.
        independent: True if weights are never averaged, so an existing worker must not resume from a peer's file.
        local_workers: number of workers on this host, which may all save at the same time.
    """

    def __init__(
        self,
        folder: Path,
        rank: int,
        together: int = 0,
        writers: ShardWriters | None = None,
        interval: int | Literal["auto"] = 0,
        independent: bool = False,
        local_workers: int = 1,
    ) -> None:
        self._folder, self._rank, self._lockstep_workers, self._local_workers = folder, rank, together, local_workers
        # By the clock, any number of steps may lie between two checkpoints. But no worker begins one before all have
        # written the last, so synchronous workers need few extra files.
        self._interval_steps = math.inf if interval == "auto" else interval
        self._max_incomplete_steps = CHECKPOINTS_TO_KEEP if interval == "auto" else _MAX_INCOMPLETE_STEPS
        self._writers, self._models_are_independent = writers or ShardWriters(), independent
        self._rank_folder = _worker_folder(folder, rank)
        self._writer_thread: threading.Thread | None = None
        self.saved = -1  # step of the last checkpoint that was written successfully
        self._verified_step = -1  # step of the last of this worker's own checkpoints that it has read
        self.write_s = 0.0  # how long that took
        self.failures = 0  # number of checkpoints that could not be written
        for temp_file in self._rank_folder.glob(".step-*"):  # temporary files from an interrupted write
            _try_remove_file(temp_file)

    def save(self, metadata: CheckpointMetadata, state: dict[str, Any], wait: bool = True) -> bool:
        """Write a checkpoint and remove outdated ones.

        Args:
            wait: if False, return as soon as the state is copied, and write the file in the background. That
                needs enough free memory for the copy.

        Returns:
            False if the checkpoint could not be written. The previous one is kept in that case.
        """
        start_time = time.monotonic()
        self.finish()
        if (waited_s := time.monotonic() - start_time) > _SLOW_WRITE_WARNING_S:
            _log.warning(
                "the checkpoint of step %d was delayed by %.1f s until the previous one was written; raise"
                " run.checkpoint_every, or use a faster disk",
                metadata.step,
                waited_s,
            )
        try:
            tensor_file = to_tensor_file(metadata, state, self._writers)
        except ValueError as error:
            self._record_failure(metadata, error)
            return False
        wait = wait or self._local_workers * tensor_file.nbytes > _MAX_COPY_SHARE * free_memory()
        if not wait:
            tensor_file.copy_tensors()
        self._writer_thread = threading.Thread(
            target=self._write_and_prune, args=(metadata, tensor_file), name="gosgd-checkpoint", daemon=True
        )
        self._writer_thread.start()
        if wait:
            self.finish()
        return not wait or self.saved == metadata.step

    @property
    def is_writing(self) -> bool:
        return self._writer_thread is not None and self._writer_thread.is_alive()

    def finish(self) -> None:
        """Wait until the last checkpoint is written."""
        if self._writer_thread is not None:
            self._writer_thread.join()
            self._writer_thread = None

    def _write_and_prune(self, metadata: CheckpointMetadata, tensor_file: TensorFile) -> None:
        start_time = time.monotonic()
        if self.saved >= 0:  # make room first, so that a disk with space for two checkpoints suffices
            self._prune(self.saved, CHECKPOINTS_TO_KEEP - 1)
        elif self._writers.shard.index == 0:
            self._prune_inherited(metadata.step)
        try:
            tensor_file.write(_checkpoint_path(self._folder, self._rank, metadata.step))
        except Exception as error:  # a failed checkpoint, even from running out of memory, must not stop training
            self._record_failure(metadata, error)
            return
        self.saved, self.write_s = metadata.step, time.monotonic() - start_time
        self._prune(metadata.step, CHECKPOINTS_TO_KEEP)

    def _prune(self, newest_step: int, keep: int) -> None:
        if self._writers.shard.index == 0:
            steps_to_keep = self._steps_to_keep(newest_step, keep)
            for step, path in _list_checkpoints(self._folder, self._rank):
                if step not in steps_to_keep:
                    _try_remove_file(path)

    def _prune_inherited(self, new_step: int) -> None:
        """Of this rank's files from earlier processes, keep the one that a resume would need."""
        paths = dict(_list_checkpoints(self._folder, self._rank))
        needed = self._verified_step
        if needed < 0 and len(paths) >= CHECKPOINTS_TO_KEEP and not self._lockstep_workers:
            newest_first = sorted(filter(None, map(_try_read_metadata, paths.values())), key=_recency_key)
            earlier_steps = [one.step for one in newest_first if one.step in paths and one.step <= new_step]
            needed = next((step for step in earlier_steps if _try_read(paths[step])), -1)
        if paths.pop(needed, None):
            for path in paths.values():
                _try_remove_file(path)

    def _record_failure(self, metadata: CheckpointMetadata, error: Exception) -> None:
        self.failures += 1
        _log.warning("checkpoint of step %d not written, training continues: %s", metadata.step, error)

    def _steps_to_keep(self, newest_step: int, keep: int) -> set[int]:
        """Return the steps whose checkpoints to keep. Files beyond `newest_step` predate a resume and are dropped."""
        saved_steps = [step for step, _ in _list_checkpoints(self._folder, self._rank) if step <= newest_step]
        if not self._lockstep_workers:
            return set(saved_steps[-keep:])
        complete_steps = sorted(_complete_steps(self._folder, self._lockstep_workers) & set(saved_steps))[-keep:]
        incomplete_steps = [step for step in saved_steps if not complete_steps or step > complete_steps[-1]]
        return {*complete_steps, *incomplete_steps[-self._max_incomplete_steps :]}

    def newest(self) -> Checkpoint | None:
        """Load the checkpoint from which an asynchronous worker resumes, skipping damaged files with a warning.

        Prefer the newest file that this rank wrote during the run's most recent launch. Fall back to the newest file of
        any rank if this rank is new, or if it exited long before the other workers.
        """
        return self._read_first_intact(self._resume_candidates())

    def load_newest_own(self) -> Checkpoint | None:
        """Load the newest undamaged checkpoint that this rank wrote, even if the run has been resumed since."""
        candidates = sorted(
            (metadata for metadata in read_all_metadata(self._folder) if metadata.worker == self._rank),
            key=_recency_key,
        )
        return self._read_first_intact((metadata.step, metadata.worker) for metadata in candidates)

    def furthest(self) -> Checkpoint | None:
        """Load the intact checkpoint with the newest weights, preferring this worker's checkpoint in a tie."""

        def sort_key(metadata: CheckpointMetadata) -> tuple[int, ...]:
            return *_recency_key(metadata)[:2], metadata.worker != self._rank, metadata.worker, -metadata.step

        return self._read_first_intact(
            (metadata.step, metadata.worker) for metadata in sorted(read_all_metadata(self._folder), key=sort_key)
        )

    def load_newer_checkpoint(self, chosen: CheckpointMetadata, tolerance: int) -> Checkpoint | None:
        """Load the checkpoint with the newest weights from the same launch as `chosen`; None if none is newer.

        Args:
            tolerance: ignore checkpoints that are at most this many global steps ahead of `chosen`.
        """
        if self._models_are_independent or not chosen.job_step:  # checkpoints from older releases store no global step
            return None

        def newer_checkpoints() -> Iterator[tuple[int, int]]:
            for metadata in sorted(read_all_metadata(self._folder), key=_recency_key):
                if metadata.job == chosen.job and _weights_step(metadata) > _weights_step(chosen) + tolerance:
                    yield metadata.step, metadata.worker

        return self._read_first_intact(newer_checkpoints())

    def load_best(
        self, job: int, score: Callable[[Checkpoint], tuple[int, ...] | None], loaded: Sequence[Checkpoint] = ()
    ) -> Checkpoint | None:
        """Load the intact checkpoint of a job with the highest score. Those in `loaded` are not verified again."""
        scores = {}
        for metadata in read_all_metadata(self._folder) if self._writers.shard.index == 0 else ():
            with contextlib.suppress(UserError):
                path = _checkpoint_path(self._folder, metadata.worker, metadata.step)
                if metadata.job == job and (found := score(read(path, verifies=False))) is not None:
                    scores[metadata.step, metadata.worker] = found
        return self._read_first_intact(iter(sorted(scores, key=scores.__getitem__, reverse=True)), loaded)

    def exist(self) -> bool:
        """Return whether any worker has a checkpoint, even a damaged one."""
        return any(_list_checkpoints(self._folder, worker) for worker in _ranks_with_checkpoints(self._folder))

    def _read_first_intact(
        self, candidates: Iterator[tuple[int, int]], loaded: Sequence[Checkpoint] = ()
    ) -> Checkpoint | None:
        """Load the first undamaged (step, rank) candidate. With FSDP2, process 0 chooses the file for all shards."""
        shard = self._writers.shard
        if shard.index > 0:
            candidates = iter([])
        while (step_and_rank := shard.agree(*next(candidates, (-1, -1))))[0] >= 0:
            known = {(one[0].step, one[0].worker): one for one in loaded}
            if checkpoint := known.get((step_and_rank[0], step_and_rank[1])) or self.read(*step_and_rank):
                return checkpoint
        return None

    def _resume_candidates(self) -> Iterator[tuple[int, int]]:
        """Yield (step, worker) for each checkpoint that this worker could resume from, best candidate first."""
        candidates = read_all_metadata(self._folder)
        # Without weight averaging, a peer's checkpoint holds a different model. Only a newly added rank may load it.
        if self._models_are_independent:
            candidates = [
                metadata for metadata in candidates if metadata.worker == self._rank or metadata.workers <= self._rank
            ]
        latest_job = max((metadata.job for metadata in candidates), default=0)
        newest_step = max(
            (metadata.job_step or metadata.step for metadata in candidates if metadata.job == latest_job), default=0
        )
        min_global_step = newest_step - max(10, newest_step // 100, 2 * self._interval_steps)

        def sort_key(metadata: CheckpointMetadata) -> tuple[bool, tuple[int, ...]]:
            # A worker left early if its checkpoint is far behind the newest. `job_step` is 0 (unknown) in old files.
            left_early = 0 < metadata.job_step < min_global_step
            is_preferred = metadata.worker == self._rank and metadata.job == latest_job and not left_early
            return not is_preferred, _recency_key(metadata)

        for metadata in sorted(candidates, key=sort_key):
            yield metadata.step, metadata.worker

    def read(self, step: int, worker: int) -> Checkpoint | None:
        """Load a worker's checkpoint at `step`. If it is missing or damaged, log a warning and return None."""
        checkpoint = _try_read(_checkpoint_path(self._folder, worker, step), self._writers.shard)
        if any(self._writers.shard.sum(checkpoint is None)):
            return None
        if worker == self._rank:
            self._verified_step = step
        return checkpoint


def find_common_step(folder: Path, workers: int, damaged: Collection[tuple[int, int]] = ()) -> CommonStep | None:
    """Find the checkpoint step from which all workers resume synchronous training.

    Prefer the newest step that all workers saved during the same launch, unless that launch or a later one was
    asynchronous or had a different world size. If no step qualifies, for example because workers failed at different
    times, use the checkpoint with the newest weights.

    Args:
        folder: `checkpoints/` of the run directory.
        damaged: (step, worker) pairs of unreadable checkpoints to skip.
    """
    metadata_cache: dict[Path, CheckpointMetadata | None] = {}

    def cached_metadata(worker: int, step: int) -> CheckpointMetadata | None:
        path = _checkpoint_path(folder, worker, step)
        if path not in metadata_cache:
            metadata_cache[path] = _try_read_metadata(path) if path.exists() and (step, worker) not in damaged else None
        return metadata_cache[path]

    def saved_by_same_job(step: int, source_ranks: Sequence[int]) -> bool:
        source_metadata = [cached_metadata(source, step) for source in source_ranks]
        job_keys = {metadata and (metadata.job, metadata.workers, metadata.job_step) for metadata in source_metadata}
        return len(job_keys) == 1 and job_keys.pop() is not None

    ranks = tuple(range(workers))
    step_rank_pairs = [
        (step, worker) for worker in _ranks_with_checkpoints(folder) for step, _ in _list_checkpoints(folder, worker)
    ]
    all_metadata = [metadata for step, worker in step_rank_pairs if (metadata := cached_metadata(worker, step))]
    incompatible_metadata = [
        metadata
        for metadata in all_metadata
        if metadata.workers != workers or metadata.job_step not in (0, metadata.step)
    ]
    last_incompatible_job = max((metadata.job for metadata in incompatible_metadata), default=-1)
    for step in sorted(_complete_steps(folder, workers), reverse=True):
        first = cached_metadata(0, step)
        if first and first.workers == workers and first.job > last_incompatible_job and saved_by_same_job(step, ranks):
            return CommonStep(step, ranks)
    if not all_metadata:
        return None
    newest = min(all_metadata, key=_recency_key)
    source_ranks = tuple(
        rank if saved_by_same_job(newest.step, (newest.worker, rank)) else newest.worker for rank in ranks
    )
    if newest.workers == workers or not saved_by_same_job(newest.step, range(newest.workers)):
        _log.warning(
            "the %d workers have no intact checkpoints of a common step, so all of them resume from step %d, with the"
            " checkpoints of workers %s",
            newest.workers,
            newest.step,
            ", ".join(map(str, sorted({*source_ranks}))),
        )
    return CommonStep(newest.step, source_ranks)


def last_saved_job(folder: Path) -> int:
    """Return the number of the last job that has written a checkpoint, or -1."""
    return max((metadata.job for metadata in read_all_metadata(folder)), default=-1)


def load_for_consensus(folder: Path, interval: int) -> list[Checkpoint]:
    """Load each worker's newest intact checkpoint of the last job, sorted by rank.

    A worker that left or failed long before the others is omitted, because its weights would undo their progress.
    Synchronous workers contribute the same step.
    """
    candidates = read_all_metadata(folder)
    load = cache(lambda worker, step: _try_read(_checkpoint_path(folder, worker, step)))
    while candidates:
        newest = min(candidates, key=_recency_key)
        chosen = [newest]
        if checkpoint := load(newest.worker, newest.step):
            chosen = [metadata for metadata in candidates if metadata.job == newest.job]
            step = _weights_step(newest)
            tolerance = 0 if newest.method == "balanced_sync" else max(10, step // 4, 2 * interval)
            chosen = [metadata for metadata in chosen if max(metadata.step, metadata.job_step) >= step - tolerance]
            if newest.job_step and "job_step" not in checkpoint[1]["exchange"]:  # a synchronous method
                step = statistics.mode(sorted((metadata.step for metadata in chosen), reverse=True))
                chosen = [metadata for metadata in chosen if metadata.step == step]
        steps = {metadata.worker: metadata.step for metadata in chosen}  # the list is sorted by worker and step
        loaded = {key: load(*key) for key in steps.items()}
        if all(loaded.values()):
            return [*filter(None, loaded.values())]
        candidates = [metadata for metadata in candidates if loaded.get((metadata.worker, metadata.step), True)]
    return []


def peek_newest_states(folder: Path, job: int) -> dict[int, dict[str, Any]]:
    """Return each worker's newest readable state of a job, by rank, without verifying its checksum."""
    states = {}
    for metadata in read_all_metadata(folder):  # sorted by worker and step
        if metadata.job == job:
            with contextlib.suppress(UserError):
                _, states[metadata.worker] = read(
                    _checkpoint_path(folder, metadata.worker, metadata.step), verifies=False
                )
    return states


def _weights_step(metadata: CheckpointMetadata) -> int:
    """Return the step used to rank checkpoints by how recent their weights are. Old files lack the first two fields."""
    return metadata.weights_step or metadata.job_step or metadata.step


def _recency_key(metadata: CheckpointMetadata) -> tuple[int, ...]:
    return -metadata.job, -_weights_step(metadata), metadata.worker, -metadata.step


def estimate_global_step(folder: Path, job: int, workers: int | None = None) -> int:
    """Estimate a job's global step as the mean of the local steps in the workers' newest checkpoints.

    Args:
        workers: average over this many ranks, and count 0 for those without a checkpoint, which gives a lower bound.
    """
    all_metadata = [metadata for metadata in read_all_metadata(folder) if metadata.job == job]
    last_steps = {
        metadata.worker: metadata.step for metadata in sorted(all_metadata, key=lambda metadata: metadata.step)
    }
    ranks = last_steps.keys() if workers is None else range(workers)
    return sum(last_steps.get(rank, 0) for rank in ranks) // max(1, len(ranks))


def last_saved_steps(folder: Path, workers: int) -> list[int]:
    """Return the step of each rank's newest checkpoint from a job with this many workers, or 0 if there is none."""
    oldest_first = sorted(read_all_metadata(folder), key=lambda metadata: (metadata.job, metadata.step))
    steps = {metadata.worker: metadata.step for metadata in oldest_first if metadata.workers == workers}
    return [steps.get(rank, 0) for rank in range(workers)]


def check_checkpoint_numel(folder: Path, dimension: int) -> None:
    """Check that the newest checkpoints match the model's size, before resuming overwrites any of the run's files.

    Raises:
        UserError: the checkpoints belong to another model, or none can be read.
        NewerFormatError: a later release wrote any checkpoint of the run.
    """
    latest_metadata = max(read_all_metadata(folder), key=lambda metadata: metadata.job, default=None)
    if latest_metadata is not None and latest_metadata.dimension != dimension:
        raise UserError(
            f"{folder}: got checkpoints of another model, with {latest_metadata.dimension:,} weights, expected"
            f" {dimension:,}; set another run.dir, or use the same model, exchange.local, train.freeze and"
            " train.freeze_batch_norm as in that run"
        )
    if latest_metadata is None and any(_list_checkpoints(folder, worker) for worker in _ranks_with_checkpoints(folder)):
        raise UserError(
            f"{folder}: none of the checkpoints can be read; restore an intact checkpoint, or set another run.dir to"
            " start again"
        )


def _complete_steps(folder: Path, workers: int) -> set[int]:
    """Steps for which every worker has a checkpoint."""
    return set.intersection(*({step for step, _ in _list_checkpoints(folder, worker)} for worker in range(workers)))


def read_all_metadata(folder: Path) -> list[CheckpointMetadata]:
    paths = [path for worker in _ranks_with_checkpoints(folder) for _, path in _list_checkpoints(folder, worker)]
    return [metadata for path in paths if (metadata := _try_read_metadata(path))]


def _try_read(path: Path, shard: Shard | None = None) -> Checkpoint | None:
    try:
        return read(path, shard)
    except NewerFormatError:
        raise
    except ValueError as error:
        _log.warning("checkpoint is damaged and skipped: %s", error)
        return None


def _try_read_metadata(path: Path) -> CheckpointMetadata | None:
    try:
        return read_metadata(path)
    except NewerFormatError:
        raise
    except ValueError as error:
        if os.path.lexists(path):  # do not warn if another worker has just pruned this checkpoint
            _log.warning("checkpoint is damaged and skipped: %s", error)
        return None


def _ranks_with_checkpoints(folder: Path) -> list[int]:
    return sorted(
        int(match[1]) for path in folder.glob("worker-*") if (match := _FOLDER_NAME_PATTERN.fullmatch(path.name))
    )


def _worker_folder(folder: Path, worker: int) -> Path:
    return folder / f"worker-{worker}"


def _checkpoint_path(folder: Path, worker: int, step: int) -> Path:
    return _worker_folder(folder, worker) / f"step-{step:09d}.safetensors"


def _list_checkpoints(folder: Path, worker: int) -> list[tuple[int, Path]]:
    """Return a worker's checkpoints as (step, path) pairs, sorted by step."""
    worker_folder = _worker_folder(folder, worker)
    if not worker_folder.is_dir():
        return []
    matches = [(_FILE_NAME_PATTERN.fullmatch(path.name), path) for path in worker_folder.iterdir()]
    return sorted((int(match[1]), path) for match, path in matches if match)


def _try_remove_file(path: Path) -> None:
    with contextlib.suppress(OSError):
        check_folder_of(path)
        path.unlink()
