"""Connects the batches of the built-in trainer or of a loop to those of the other workers."""

import dataclasses
import os
from collections.abc import Callable
from typing import Any

from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.runtime.job import REPLICA_DIR_ENV, Job
from gosgd.gossip.runtime.lifecycle.gathering import gather, share_with_neighbors
from gosgd.trainers.config import RunConfig, get_method_traits
from gosgd.trainers.data.base import Batches
from gosgd.trainers.data.sampling.batch_pool import BatchPool
from gosgd.trainers.data.sampling.loader_position import LoaderPosition
from gosgd.trainers.data.training_digest import Digest, digests_differ
from gosgd.utils.checks import Checks

_OWN_SHARD_FIX = (
    'if each loads its own shard, set data.partition.name=own, or pass partition={"name": "own"} to worker.batches'
)
RESTARTS_PER_JOB = 1 << 16
"""A restarted worker's generation in the seeds of its data also counts the run's jobs, in multiples of this."""


def pool_batches(run: RunConfig, job: Job, generation: int, batches: Batches, index: int = 0) -> None:
    """Let the workers of this host share their batches, if fast workers take more steps than slow ones.

    Args:
        index: tells a loop's iterators apart.
    """
    traits = get_method_traits(run)
    has_unequal_steps = run.train.stop == "total" and traits.rejoins and not traits.steps_together
    is_replayed = getattr(run.exchange, "trace", None) == "events"  # whose replay must know each worker's batches
    ranks = job.local_ranks
    if batches.can_pool and has_unequal_steps and not is_replayed and job.workers > 1 and max(ranks) < job.workers:
        wait_for_turn = job.clock.wait_for_turn if job.shard is None or job.shard.index == 0 else None
        path = _worker_directory(job).path / f"batch-pool-{index}"
        batches.use_pool(BatchPool(path, ranks, (job.rank, generation % RESTARTS_PER_JOB), wait_for_turn))


def gather_epoch_lengths(
    job: Job, length: float, batches: Batches, has_own_shard: bool, needs_all: bool
) -> list[float]:
    """Return the workers' epoch lengths, whose mean is that of the job. With their own, they would end at other steps.

    A worker that loads its data too late is not waited for if the others' lengths are equal, and compares its own then.

    Args:
        has_own_shard: whether each worker loads other data.

    Raises:
        TimeoutError: `needs_all`, but a worker has not loaded its data in time.
    """
    lengths = [one for one in gather(job, "epoch", length) if one is not None]
    shortest, longest = min(length, *lengths), max(length, *lengths)
    if missing := job.workers - len(lengths):
        problem = f"{missing} of {job.workers} workers have not loaded their data in time"
        if needs_all:
            raise TimeoutError(problem)
        if has_own_shard or shortest < longest:
            job.checks.fail("late_workers", f"{problem}, so the length of an epoch is unknown; set train.steps instead")
    if shortest < longest and batches.splits_data and not has_own_shard:
        job.checks.fail(
            "different_training_data",
            f"got epochs of {shortest:,} to {longest:,} batches across the workers, expected the same data on every"
            f" worker, because each draws only its share; {_OWN_SHARD_FIX}",
        )
    return lengths


def check_same_training_set(job: Job, make_digest: Callable[[], Digest | None], index: int = 0) -> None:
    """Compare a digest with those of the adjacent workers and processes. Nobody waits: the later one sees both."""
    if (job.workers == 1 and job.shard is None) or (own := make_digest()) is None:
        return
    for other in _share(job, f"training-set-{index}", own, with_siblings=True):
        if digests_differ(own, other):
            job.checks.fail(
                "different_training_data",
                f"got different training data in worker {job.rank} and a peer ({own['exact']['size']:,} and"
                f" {other['exact']['size']:,} samples), expected the same, because each draws only its share. The usual"
                " causes are files that differ between hosts, and a random split that is drawn after seeding by rank."
                " Workers then train on each other's held-out samples, which different_held_out_data sees only in"
                " eval_data. Copy the files again, or give the split a generator"
                f" with the same seed on all workers; {_OWN_SHARD_FIX}",
            )


def check_stream(job: Job, position: LoaderPosition, index: int = 0, per_process: bool = False) -> None:
    """Let a stream stop the job. With `per_process`, the processes of a worker split it too."""
    position.checks = Checks(job.checks.allowed)  # which raises at once: a checkpoint would store the wrong position
    position.share_digest = lambda name, value: _share(job, f"{name}-{index}", value, per_process)


def _share(job: Job, name: str, value: Any, with_siblings: bool) -> list[Any]:
    """Return the values that adjacent workers, and adjacent processes of this worker, have already published."""
    others = list(share_with_neighbors(job, name, value).values())
    if with_siblings and job.shard is not None:
        siblings = dataclasses.replace(job, rank=job.shard.index, hosts=None, directory=_worker_directory(job))
        others += share_with_neighbors(siblings, f"{name}-in-{job.rank}", value).values()
    return others


def _worker_directory(job: Job) -> ShmDirectory:
    """Return the shared memory of the worker's first process, because each of the others has its own."""
    path = os.environ.get(REPLICA_DIR_ENV)
    return ShmDirectory.open(path) if path else job.directory.top_level_directory()
