"""What a script's training with `balanced_sync` tells the launcher, and writes to the run directory."""

from __future__ import annotations

import contextlib
import functools
import logging
import math
import time
import zlib
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import torch

from gosgd.extras.run.config import BALANCED
from gosgd.extras.run.files.job_marks import Stopped
from gosgd.extras.run.files.run_files import RunFiles
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.signal_handlers import end_script
from gosgd.extras.run.synchronous.balancing.account import JobStatistics
from gosgd.extras.run.terminal import NOTE
from gosgd.gossip.communication.membership.member import JobPhase, StopReason
from gosgd.gossip.communication.transports.shared_memory import SharedMemory
from gosgd.gossip.communication.transports.vector_layout import VectorSpec
from gosgd.gossip.runtime.job import Job
from gosgd.trainers.run_files.run_summary import RunSummary, empty_summary

_log = logging.getLogger("gosgd")


class RunRecords:
    """Reports the progress of one process, its messages and its end."""

    def __init__(self, files: RunFiles, job: Job, ranks: Ranks) -> None:
        self._run = files.run
        self._directory = files.directory
        self._job = job
        self._ranks = ranks
        self._marks = files.marks
        self._records = files.records
        self.deviations = files.deviations
        self._logged: set[str] = set()
        self._transport: SharedMemory | None = None
        self._began_at = math.inf
        self._first_step: int | None = None
        self._steps = self._samples = 0
        self._figures: Callable[[], dict[str, Any]] = dict

    # ---- progress

    def begin(self) -> None:
        """Show this worker to the launcher, which reads its steps from shared memory as for every method."""
        self._began_at = self._job.started_at()
        if self._job.hosts is not None:
            with contextlib.suppress(OSError):  # other hosts then write a checkpoint too
                self._marks.spill.mkdir(mode=0o700, exist_ok=True)
        if not self._ranks.group.index:
            self._transport = SharedMemory(self._job.directory, self._job.rank, VectorSpec(1, torch.float32))
            self._transport.status.become_active()
            self._transport.status.set_job_phase(JobPhase.BEGUN)
            self._transport.status.set_local_batch_size(0)
            self._transport.appear()
        if not self._ranks.is_extra_worker:
            self.log(
                f"method: {BALANCED}; synchronous training, with load balancing for stragglers and automatic restarts"
                " of failed workers"
            )

    def earlier_deaths(self) -> dict[int, int]:
        """Return how often each rank had died before all started again."""
        deaths, size = self._marks.earlier_deaths(), self._ranks.group.size
        return {rank: deaths[rank // size] for rank in range(self._ranks.size) if rank // size in deaths}

    def count_step(self, steps: int, account: JobStatistics) -> None:
        """Publish the number of optimizer steps to the launcher, and write the metrics if they are due."""
        self._first_step = steps if self._first_step is None else self._first_step
        self._samples += (steps - self._steps) * sum(account.parts.values()) if self._steps else 0
        self._steps = steps
        if self._transport is None:
            return
        part = account.parts.get(self._ranks.rank, 0)
        self._transport.status.set_steps(steps, steps - self._first_step)
        self._transport.status.set_local_batch_size(part)
        self._figures = functools.partial(account.figures, self._ranks.rank)
        if steps % self._run.run.log_every == 0:
            self._records.announce(samples_per_step=sum(account.parts.values()) // self._job.workers)
            self._write_metrics()

    def _write_metrics(self) -> None:
        if self._transport is not None:
            self._records.write_line(self._steps, self._transport.status.process_steps, self._steps, self._figures)

    def _summary(self, interrupted: bool) -> RunSummary:
        summary = empty_summary(self._run.name, BALANCED, self._job.workers, self._directory)
        summary["seconds"] = time.time() - self._began_at
        summary["steps"], summary["steps_total"] = self._steps, self._steps * self._job.workers
        summary["samples_per_second"] = self._samples / max(summary["seconds"], 1e-9) or None
        summary["interrupted"] = interrupted
        return summary

    # ---- lines for the user

    def log(self, line: str, level: int = NOTE, key: str = "") -> None:
        """Show a line on the terminal. Of the lines with one `key`, the job shows the first."""
        if not key or (key not in self._logged and self._job.directory.claim(f"said-{key}")):
            _log.log(level, "%s", line)
        self._logged.add(key)

    def log_once(self, line: str) -> None:
        """Show a line on the terminal, unless a process of this host has."""
        self.log(line, key=f"{zlib.crc32(line.encode()):x}")

    def mark_plain(self, why: str) -> None:
        """Tell the launcher and the user that the script runs as under torchrun."""
        self._marks.mark_plain()
        self.log(
            f"the script runs as under torchrun, without load balancing or fault tolerance, because {why}", key="plain"
        )

    # ---- the end

    def stop(self, has_saved: bool) -> NoReturn:
        """End the script after a signal. It would otherwise save an unfinished model as its result."""
        self._ranks.board.put("stopped")
        self._write_metrics()
        self._records.write_summary(self._summary(interrupted=True))
        self.leave(StopReason.WITHDRAWN)
        end_script(self._marks, 0 if has_saved else 1)

    @property
    def can_start_all_again(self) -> bool:
        """Whether one launcher has started all processes of the job."""
        return self._marks.has_one_launcher() and not (self._ranks.has_extra_workers or self._ranks.is_extra_worker)

    @property
    def may_be_new_start(self) -> bool:
        """Whether this job may follow a request for a new start. With several launchers the user makes that start."""
        return self._marks.is_new_start() or not self._marks.has_one_launcher()

    def start_all_again(self, has_saved: bool) -> NoReturn:
        """End the script, and ask the launcher to start all ranks from the checkpoint."""
        self._marks.ask_for_new_start(is_planned=has_saved)
        raise Stopped(1)

    def end_if_all_start_again(self) -> None:
        """End the script if another rank has asked for a new start from its checkpoint."""
        if self._marks.new_start() is not None:
            raise Stopped(1)

    @property
    def has_stopped(self) -> bool:
        """Whether a member has left after a signal."""
        return self._ranks.board.has("stopped")

    def complete(self, lines: Sequence[str], interrupted: bool = False) -> None:
        """Keep the summary, and show the last lines."""
        self._write_metrics()
        self._marks.keep_summary(self._summary(interrupted))
        for line in lines:
            self.log(line)
        self.leave(StopReason.ALL_STEPS_DONE)

    def leave(self, finish: StopReason) -> None:
        """Tell the launcher that this worker makes no more steps."""
        if self._transport is not None:
            self._transport.status.set_stop_reason(finish)
            self._transport.status.become_gone()
            self._transport.close()
            self._transport = None
