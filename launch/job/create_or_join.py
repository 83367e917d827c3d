"""Creates a job, or adds workers to a running one (`gosgd train --join`)."""

from __future__ import annotations

import dataclasses
import json
import os
from collections.abc import Sequence
from pathlib import Path

from gosgd.configs.errors import UserError
from gosgd.gossip.membership.job_directory import JobDirectory
from gosgd.launch.job.plan import Plan, make_plan
from gosgd.launch.load_config import read
from gosgd.trainers.run_directory import RunDirectory, Running


class JobMembership:
    """The part of a job that one launcher runs.

    Args:
        plan: the job.
        running: shared-memory directory of the running job to join; by default a new job is created.
        added: number of workers to add to the running job.

    Attributes:
        ranks: ranks of this launcher's workers, known after `enter`.
        runs_server: whether this launcher also runs the job's server.
    """

    def __init__(self, plan: Plan, running: JobDirectory | None = None, added: int = 0) -> None:
        self._plan, self._running, self._added = plan, running, added
        self._job: JobDirectory | None = None
        self.ranks: Sequence[int] = range(plan.workers) if running is None else []
        self.runs_server = running is None and plan.method.has_server

    def enter(self) -> JobDirectory:
        """Create the shared-memory directory and the run directory, or reserve ranks in the running job.

        Raises:
            UserError: the run directory cannot be used, the running job has too few free ranks, or it has just ended.
        """
        plan = self._plan
        if self._running is not None:
            self._job = self._running
            self.ranks = self._reserve(self._running)
        else:
            self._job = JobDirectory.create(plan.run.run.max_workers, plan.workers)
            plan.directory.prepare(plan.loaded, plan.workers)
            plan.directory.write_job_file(self._job)
        return self._job

    def _reserve(self, job: JobDirectory) -> list[int]:
        """Lock free ranks, so that launchers which join at the same time get different ranks."""
        ranks: list[int] = []
        try:
            for rank in range(job.founders, job.capacity):
                if len(ranks) < self._added and job.reserve_rank(rank):
                    ranks.append(rank)
        except FileNotFoundError:
            raise UserError(f"--join: got {self._plan.directory.path}, whose job has just ended") from None
        if len(ranks) < self._added:
            raise UserError(
                f"--join: got --workers {self._added}, expected at most {len(ranks)}: of the job's {job.capacity}"
                f" ranks (run.max_workers) {len(job.ranks_in_use()) - len(ranks)} are taken"
            )
        return ranks

    def leave(self) -> list[int]:
        """Leave the job after this launcher's workers have ended. The last launcher removes the shared memory.

        Returns:
            Ranks of other launchers' workers that are still running.
        """
        if self._job is None:
            return []
        others = sorted(self._job.ranks_in_use() - set(self.ranks))
        if others or self._running is not None:
            self._job.release()
        else:  # even if a worker of this launcher could not be killed
            self._job.remove()
        self._plan.directory.remove_job_file(self._job)
        return others


def find_running_job(folder: str) -> Running:
    """The running job with this run directory.

    Raises:
        UserError: no such job is running on this host.
    """
    directory = RunDirectory(Path(folder).absolute())
    if not directory.resolved.is_file():
        raise UserError(f"--join: got {folder}, expected the run directory of a job that is running")
    directory.check_version()
    running = directory.running()
    if running is None and directory.locked():
        raise UserError(
            f"--join: got {folder}, whose job torchrun has started; expected one that gosgd train has started"
        )
    if running is None:
        ended = "has ended" if directory.summary.is_file() else "is not running on this host"
        raise UserError(
            f"--join: got {folder}, whose job {ended}; start it again with gosgd train CONFIG --resume {folder}"
        )
    return running


def plan_to_join(folder: str, workers: int) -> tuple[Plan, JobMembership]:
    """Plan to add workers to the running job of a run directory.

    Relative paths in its configuration start at the folder in which the job was started.

    Raises:
        UserError: there is no such job, its method does not let workers join, or shared memory is too small.
    """
    if workers < 1:
        raise UserError(f"got --workers {workers}, expected 1 or more")
    running, path = find_running_job(folder), Path(folder).absolute()
    if running.folder.is_dir():
        os.chdir(running.folder)
    loaded = read(str(RunDirectory(path).resolved), [f"run.dir={json.dumps(str(path), ensure_ascii=False)}"])
    there = len(running.job.ranks_in_use()) + workers
    plan = make_plan(loaded, str(path), workers=workers, here=there, job=running.job)
    method = loaded.config.exchange.method
    if not plan.method.rejoins:
        together = "step together" if plan.method.collective else "do not exchange while they train"
        raise UserError(f"--join: got a job with exchange.method {method}, whose workers {together}; expected gosgd")
    if plan.method.has_server:
        raise UserError(
            f"--join: got a job with exchange.method {method}, whose central variable ends with the launcher that"
            " started it; expected gosgd"
        )
    plan = dataclasses.replace(plan, resume=False)
    return plan, JobMembership(plan, running.job, workers)
