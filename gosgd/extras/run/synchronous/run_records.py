"""Reports a script's `balanced_sync` training to the launcher, the terminal and the run directory."""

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
        self._get_metrics: Callable[[], dict[str, Any]] = dict

    # ---- progress

    def begin(self) -> None:
        """Register this worker with the launcher, which reads its step count from shared memory as for any method."""
        self._began_at = self._job.started_at()
        if self._job.hosts is not None:
            # If this fails, other hosts assume that the run directory is not shared, and write their own checkpoints.
            with contextlib.suppress(OSError):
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
        """Return the number of failures of each rank before the last restart of the whole job."""
        deaths, size = self._marks.earlier_deaths(), self._ranks.group.size
        return {rank: deaths[rank // size] for rank in range(self._ranks.size) if rank // size in deaths}

    def count_step(self, steps: int, account: JobStatistics) -> None:
        """Publish the number of optimizer steps to the launcher, and write the metrics if they are due."""
        self._first_step = steps if self._first_step is None else self._first_step
        self._samples += (steps - self._steps) * sum(account.parts.values()) if self._steps else 0
        self._steps = steps
        if self._transport is None:
            return
        local_batch_size = account.parts.get(self._ranks.rank, 0)
        self._transport.status.set_steps(steps, steps - self._first_step)
        self._transport.status.set_local_batch_size(local_batch_size)
        self._get_metrics = functools.partial(account.figures, self._ranks.rank)
        if steps % self._run.run.log_every == 0:
            self._records.announce(samples_per_step=sum(account.parts.values()) // self._job.workers)
            self._write_metrics()

    def _write_metrics(self) -> None:
        if self._transport is not None:
            self._records.write_line(self._steps, self._transport.status.process_steps, self._steps, self._get_metrics)

    def _summary(self, interrupted: bool) -> RunSummary:
        summary = empty_summary(self._run.name, BALANCED, self._job.workers, self._directory)
        summary["seconds"] = time.time() - self._began_at
        summary["steps"], summary["steps_total"] = self._steps, self._steps * self._job.workers
        summary["samples_per_second"] = self._samples / max(summary["seconds"], 1e-9) or None
        summary["interrupted"] = interrupted
        return summary

    # ---- log messages

    def log(self, line: str, level: int = NOTE, key: str = "") -> None:
        """Log a message to the terminal. If several messages share a `key`, only the first is logged."""
        if not key or (key not in self._logged and self._job.directory.claim(f"said-{key}")):
            _log.log(level, "%s", line)
        self._logged.add(key)

    def log_once(self, line: str) -> None:
        """Log a message to the terminal, unless a process on this host has already logged it."""
        self.log(line, key=f"{zlib.crc32(line.encode()):x}")

    def mark_plain(self, why: str) -> None:
        self._marks.mark_plain()
        self.log(
            f"the script runs as under torchrun, without load balancing or fault tolerance, because {why}", key="plain"
        )

    # ---- shutdown

    def stop(self, has_saved: bool) -> NoReturn:
        """Exit the script after a stop signal. If it continued, it would save an unfinished model as its result."""
        self._ranks.board.put("stopped")
        self._write_metrics()
        self._records.write_summary(self._summary(interrupted=True))
        self.leave(StopReason.WITHDRAWN)
        end_script(self._marks, 0 if has_saved else 1)

    @property
    def can_start_all_again(self) -> bool:
        """Whether all ranks can be restarted together, which requires that a single launcher started them all."""
        return self._marks.has_one_launcher() and not (self._ranks.has_extra_workers or self._ranks.is_extra_worker)

    @property
    def may_be_new_start(self) -> bool:
        """Whether this job may be a requested restart of all ranks. With several launchers, users restart by hand."""
        return self._marks.is_new_start() or not self._marks.has_one_launcher()

    def start_all_again(self, has_saved: bool) -> NoReturn:
        """Exit the script, and ask the launcher to restart all ranks from the checkpoint."""
        self._marks.ask_for_new_start(is_planned=has_saved)
        raise Stopped(1)

    def end_if_all_start_again(self) -> None:
        """Exit the script if another rank has requested a restart of all ranks from its checkpoint."""
        if self._marks.new_start() is not None:
            raise Stopped(1)

    @property
    def has_stopped(self) -> bool:
        """Whether any rank has exited because of a stop signal."""
        return self._ranks.board.has("stopped")

    def complete(self, lines: Sequence[str], interrupted: bool = False) -> None:
        """Write the final metrics, store the run summary, log `lines`, and tell the launcher that training is done."""
        self._write_metrics()
        self._marks.keep_summary(self._summary(interrupted))
        for line in lines:
            self.log(line)
        self.leave(StopReason.ALL_STEPS_DONE)

    def leave(self, finish: StopReason) -> None:
        """Tell the launcher that this worker takes no more steps."""
        if self._transport is not None:
            self._transport.status.set_stop_reason(finish)
            self._transport.status.become_gone()
            self._transport.close()
            self._transport = None
