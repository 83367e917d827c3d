"""Selection of the checkpoints to keep and of the checkpoint from which each worker resumes.

Each worker has its own checkpoints, because the weights of workers differ. Checkpoints contain no messages and no mass:
a resumed job distributes the mass again before the first step.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import threading
import time
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from gosgd.trainers.checkpoints.file_format import CheckpointMetadata, peek, read, to_file
from gosgd.trainers.checkpoints.tensor_file import TensorFile, Writers
from gosgd.utils.errors import UserError
from gosgd.utils.format_versions import NewerFormatError

_log = logging.getLogger("gosgd")
_NAME = re.compile(r"step-(\d{1,18})\.safetensors")
_FOLDER = re.compile(r"worker-(\d{1,9})")
KEPT = 2
"""Number of checkpoints that a worker keeps; with a collective method, number of steps that all workers have."""
_MOST_AHEAD = 32
"""Maximum number of checkpoints that a worker keeps after the newest complete step."""
_DELAY_S = 1.0
"""Longer waits for the previous checkpoint are reported."""


@dataclass(frozen=True)
class CommonStep:
    """Step from which all workers of a collective method resume.

    Attributes:
        step: the same for all workers.
        sources: for each rank, the worker whose checkpoint it reads.
    """

    step: int
    sources: tuple[int, ...]


class Checkpoints:
    """Writes the checkpoints of one worker in the background, and reads those of all workers.

    Args:
        folder: `checkpoints/` of the run directory.
        together: number of workers that must resume from the same step; 0 if each worker resumes independently.
        writers: processes of this worker.
        interval: steps of the job between checkpoints.
        independent: whether the workers train independent models.

    Attributes:
        saved: step of the last checkpoint written; -1 before the first.
        failures: number of checkpoints that could not be written.
    """

    def __init__(
        self,
        folder: Path,
        rank: int,
        together: int = 0,
        writers: Writers | None = None,
        interval: int = 0,
        independent: bool = False,
    ) -> None:
        self._folder, self._rank, self._together, self._interval = folder, rank, together, interval
        self._writers, self._independent = writers or Writers(), independent
        self._own = _worker_folder(folder, rank)
        self._thread: threading.Thread | None = None
        self.saved = -1
        self.failures = 0
        for draft in self._own.glob(".step-*"):  # left by a worker that was killed while writing
            _remove(draft)

    def save(self, about: CheckpointMetadata, state: dict[str, Any], wait: bool = True) -> bool:
        """Write a checkpoint and remove outdated ones.

        Args:
            wait: False: return when the state is copied, and write it in the background.

        Returns:
            False if it could not be written; the earlier checkpoints are then kept.
        """
        start_time = time.monotonic()
        self.finish()
        if (waited := time.monotonic() - start_time) > _DELAY_S:
            _log.warning(
                "the checkpoint of step %d was delayed by %.1f s until the previous one was written; raise"
                " run.checkpoint_every, or use a faster disk",
                about.step,
                waited,
            )
        try:
            content = to_file(about, state, self._writers, copy=not wait)
        except ValueError as error:
            self._failed(about, error)
            return False
        self._thread = threading.Thread(target=self._write, args=(about, content), name="gosgd-checkpoint", daemon=True)
        self._thread.start()
        if wait:
            self.finish()
        return not wait or self.saved == about.step

    def finish(self) -> None:
        """Wait until the last checkpoint is written."""
        if self._thread is not None:
            self._thread.join()
            self._thread = None

    def _write(self, about: CheckpointMetadata, content: TensorFile) -> None:
        try:
            content.write(_checkpoint_path(self._folder, self._rank, about.step))
        except Exception as error:  # also a lack of memory
            self._failed(about, error)
            return
        self.saved = about.step
        if self._writers.shard.index == 0:
            kept = self._kept(about.step)
            for step, path in _saved(self._folder, self._rank):
                if step not in kept:
                    _remove(path)

    def _failed(self, about: CheckpointMetadata, error: Exception) -> None:
        self.failures += 1
        _log.warning("checkpoint of step %d not written, training continues: %s", about.step, error)

    def _kept(self, newest: int) -> set[int]:
        """Steps to keep. Later steps than `newest` belong to a previous job and are outdated."""
        own = [step for step, _ in _saved(self._folder, self._rank) if step <= newest]
        if not self._together:
            return set(own[-KEPT:])
        complete = sorted(_complete_steps(self._folder, self._together) & set(own))[-KEPT:]
        beyond = [step for step in own if not complete or step > complete[-1]]
        return {*complete, *beyond[-_MOST_AHEAD:]}

    def newest(self) -> tuple[CheckpointMetadata, dict[str, Any]] | None:
        """The checkpoint from which this worker resumes independently; damaged ones are skipped with a warning.

        It is the newest one that this worker wrote in the last job. If there is none, because the job has more workers
        now, or if this worker left the job long before its end, it is the newest one of any worker.
        """
        return self._read_first(self._by_preference())

    def newest_own(self) -> tuple[CheckpointMetadata, dict[str, Any]] | None:
        """The newest intact checkpoint that this worker has written, in any job."""
        own = sorted((about for about in _readable(self._folder) if about.worker == self._rank), key=_newest_first)
        return self._read_first((about.step, about.worker) for about in own)

    def furthest(self) -> tuple[CheckpointMetadata, dict[str, Any]] | None:
        """The intact checkpoint with the newest weights; of several, that of this worker."""

        def order(about: CheckpointMetadata) -> tuple[int, int, bool]:
            return *_newest_first(about)[:2], about.worker != self._rank

        return self._read_first((about.step, about.worker) for about in sorted(_readable(self._folder), key=order))

    def with_newer_weights(
        self, chosen: CheckpointMetadata, tolerance: int
    ) -> tuple[CheckpointMetadata, dict[str, Any]] | None:
        """The checkpoint with the newest weights of the job that wrote `chosen`; None if `chosen` has them itself.

        Args:
            tolerance: steps of the job by which the weights of `chosen` may be older and still count as the newest.
        """
        if self._independent or not chosen.job_step:  # an older file has only its worker's steps, few if it was slow
            return None

        def choices() -> Iterator[tuple[int, int]]:
            for about in sorted(_readable(self._folder), key=_newest_first):
                if about.job == chosen.job and _weights_step(about) > _weights_step(chosen) + tolerance:
                    yield about.step, about.worker

        return self._read_first(choices())

    def _read_first(self, choices: Iterator[tuple[int, int]]) -> tuple[CheckpointMetadata, dict[str, Any]] | None:
        """Read the first intact checkpoint. Only the first process of a worker runs the generator `choices`."""
        shard = self._writers.shard
        if shard.index > 0:
            choices = iter([])
        while (choice := shard.agree(*next(choices, (-1, -1))))[0] >= 0:
            if found := self.read(*choice):
                return found
        return None

    def _by_preference(self) -> Iterator[tuple[int, int]]:
        """Step and worker of all checkpoints."""
        known = _readable(self._folder)
        if self._independent:  # a copy of another model is only for a worker that the job did not have
            known = [about for about in known if about.worker == self._rank or about.workers <= self._rank]
        last = max((about.job for about in known), default=0)
        newest = max((about.job_step or about.step for about in known if about.job == last), default=0)
        oldest = newest - max(10, newest // 100, 2 * self._interval)

        def order(about: CheckpointMetadata) -> tuple[bool, tuple[int, int, int]]:
            # Older files have only the worker's own steps, which are also few if it was slow.
            left_early = 0 < about.job_step < oldest
            own = about.worker == self._rank and about.job == last and not left_early
            return not own, _newest_first(about)

        for about in sorted(known, key=order):
            yield about.step, about.worker

    def read(self, step: int, worker: int) -> tuple[CheckpointMetadata, dict[str, Any]] | None:
        """The checkpoint of one worker at one step; None, with a warning, if it is missing or damaged."""
        found = None
        try:
            found = read(_checkpoint_path(self._folder, worker, step), self._writers.shard)
        except NewerFormatError:
            raise
        except ValueError as error:
            _log.warning("checkpoint is damaged and skipped: %s", error)
        return None if any(self._writers.shard.sum(found is None)) else found


def find_common_step(folder: Path, workers: int, damaged: Collection[tuple[int, int]] = ()) -> CommonStep | None:
    """Find the step from which the workers of a collective method resume.

    It is the newest step for which all workers have a checkpoint of the same job, unless that job or a later one had
    another number of workers, or workers that did not step together. If there is none, as after deaths at different
    times, it is the step of the checkpoint with the newest weights.

    Args:
        folder: `checkpoints/` of the run directory.
        workers: number of workers.
        damaged: step and worker of checkpoints that could not be read, and are skipped.
    """
    known: dict[Path, CheckpointMetadata | None] = {}

    def intact(worker: int, step: int) -> CheckpointMetadata | None:
        path = _checkpoint_path(folder, worker, step)
        if path not in known:
            known[path] = _peek(path) if path.exists() and (step, worker) not in damaged else None
        return known[path]

    def of_one_job(step: int, sources: Sequence[int]) -> bool:
        found = [intact(source, step) for source in sources]
        jobs = {about and (about.job, about.workers, about.job_step) for about in found}
        return len(jobs) == 1 and jobs.pop() is not None

    ranks = tuple(range(workers))
    saved = [(step, worker) for worker in _ranks(folder) for step, _ in _saved(folder, worker)]
    abouts = [about for step, worker in saved if (about := intact(worker, step))]
    others = [about for about in abouts if about.workers != workers or about.job_step not in (0, about.step)]
    last_other = max((about.job for about in others), default=-1)
    for step in sorted(_complete_steps(folder, workers), reverse=True):
        first = intact(0, step)
        if first and first.workers == workers and first.job > last_other and of_one_job(step, ranks):
            return CommonStep(step, ranks)
    if not abouts:
        return None
    newest = min(abouts, key=_newest_first)
    sources = tuple(rank if of_one_job(newest.step, (newest.worker, rank)) else newest.worker for rank in ranks)
    _log.warning(
        "the %d workers have no intact checkpoints of a common step, so all of them resume from step %d, with the"
        " checkpoints of workers %s",
        workers,
        newest.step,
        ", ".join(map(str, sorted({*sources}))),
    )
    return CommonStep(newest.step, sources)


def _weights_step(about: CheckpointMetadata) -> int:
    """Step of the job that the weights of a checkpoint contain; older files have only an estimate."""
    return about.weights_step or about.job_step or about.step


def _newest_first(about: CheckpointMetadata) -> tuple[int, int, int]:
    """Key that sorts checkpoints by the age of their weights."""
    return -about.job, -_weights_step(about), about.worker


def job_step_of(folder: Path, job: int) -> int:
    """Position of a job whose checkpoints do not state it: the mean of the newest steps of its workers."""
    abouts = [about for about in _readable(folder) if about.job == job]
    newest = {about.worker: about.step for about in sorted(abouts, key=lambda about: about.step)}
    return sum(newest.values()) // max(1, len(newest))


def check_size(folder: Path, dimension: int) -> None:
    """Check that the newest checkpoints have this many weights, before the files of their run are replaced.

    Raises:
        UserError: they are of another model, or none can be read.
        NewerFormatError: a later release wrote any checkpoint of the run.
    """
    last = max(_readable(folder), key=lambda about: about.job, default=None)
    if last is not None and last.dimension != dimension:
        raise UserError(
            f"{folder}: got checkpoints of another model, with {last.dimension:,} weights, expected {dimension:,}; set"
            " another run.dir, or use the same model, exchange.local, train.freeze and train.freeze_batch_norm as in"
            " that run"
        )
    if last is None and any(_saved(folder, worker) for worker in _ranks(folder)):
        raise UserError(
            f"{folder}: none of the checkpoints can be read; restore an intact checkpoint, or set another run.dir to"
            " start again"
        )


def _complete_steps(folder: Path, workers: int) -> set[int]:
    """Steps for which every worker has a checkpoint."""
    return set.intersection(*({step for step, _ in _saved(folder, worker)} for worker in range(workers)))


def _readable(folder: Path) -> list[CheckpointMetadata]:
    """Descriptions of all checkpoints that can be read."""
    paths = [path for worker in _ranks(folder) for _, path in _saved(folder, worker)]
    return [about for path in paths if (about := _peek(path))]


def _peek(path: Path) -> CheckpointMetadata | None:
    try:
        return peek(path)
    except NewerFormatError:
        raise
    except ValueError as error:
        if os.path.lexists(path):  # otherwise its worker has just removed it
            _log.warning("checkpoint is damaged and skipped: %s", error)
        return None


def _ranks(folder: Path) -> list[int]:
    """Ranks that have a folder of checkpoints."""
    return sorted(int(match[1]) for path in folder.glob("worker-*") if (match := _FOLDER.fullmatch(path.name)))


def _worker_folder(folder: Path, worker: int) -> Path:
    return folder / f"worker-{worker}"


def _checkpoint_path(folder: Path, worker: int, step: int) -> Path:
    return _worker_folder(folder, worker) / f"step-{step:09d}.safetensors"


def _saved(folder: Path, worker: int) -> list[tuple[int, Path]]:
    """(step, file) of the checkpoints of a worker, by step."""
    own = _worker_folder(folder, worker)
    if not own.is_dir():
        return []
    matches = [(_NAME.fullmatch(path.name), path) for path in own.iterdir()]
    return sorted((int(match[1]), path) for match, path in matches if match)


def _remove(path: Path) -> None:
    with contextlib.suppress(OSError):
        path.unlink()
