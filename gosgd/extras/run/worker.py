"""A worker of `gosgd run`, which chooses the strategy, protects the script's files, and ends the job."""

import contextlib
import dataclasses
import logging
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from torch.distributed import HashStore

from gosgd.extras.run.config import BALANCED, ScriptRun
from gosgd.extras.run.files.job_marks import JobMarks
from gosgd.extras.run.files.run_files import RunFiles
from gosgd.extras.run.local_steps.launched import LaunchedSteps
from gosgd.extras.run.local_steps.trainings import Choices
from gosgd.extras.run.patches import torch_distributed, torch_training
from gosgd.extras.run.patches.constructors import patch_constructors
from gosgd.extras.run.patches.loggers import patch_loggers
from gosgd.extras.run.process import ScriptProcess
from gosgd.extras.run.ranks.ranks import Ranks
from gosgd.extras.run.ranks.status import END, START, Position
from gosgd.extras.run.ranks.worker_group import WorkerGroup
from gosgd.extras.run.recovery import unfinished_files
from gosgd.extras.run.recovery.file_protection import FileProtection, keep_working_directories
from gosgd.extras.run.recovery.log_files import LogFiles
from gosgd.extras.run.state.thread_draws import ThreadDraws
from gosgd.extras.run.synchronous.restart.catch_up import NoMemberLeftError
from gosgd.extras.run.synchronous.strategy import Synchronous
from gosgd.extras.run.terminal import NOTE
from gosgd.gossip.communication.store.relayed_store import supervised_hosts
from gosgd.gossip.runtime.job import Job, register_job_factory
from gosgd.gossip.runtime.lifecycle.listener import register_listener_factory
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")


class ScriptWorker(ScriptProcess):
    """A script process started by `gosgd run`."""

    def __init__(self, run: ScriptRun, directory: RunDirectory, job: Job) -> None:
        job.checks.allow(run.run.allow)
        shard = job.shard or Shard()
        self._store = job.store(f"script-{shard.start}", own_replica=True) if shard.count > 1 else HashStore()
        whole = job.directory.top_level_directory()
        job = dataclasses.replace(job, directory=whole, hosts=supervised_hosts(whole, job.rank, 0), shard=None)
        self.marks = JobMarks(job.directory, directory)
        super().__init__(job, Ranks(job, WorkerGroup(shard.index, shard.count), self.marks.spill))
        self._files = files = RunFiles(run, directory, job, self.marks, self.ranks.board)
        self._protection: FileProtection | None = None
        own = (f"{job.directory.path.parent}/", f"{directory.path.absolute()}/")
        self.logs = LogFiles(directory.journal.absolute(), self.ranks.board, self.ranks.rank, exempt=own)
        is_balanced = run.run.exchange.get("method") == BALANCED
        self._local_steps = LaunchedSteps(self, files, Choices(run.run.steps, {} if is_balanced else run.run.exchange))
        self._synchronous = Synchronous(self, files, self.logs) if is_balanced else None
        self.strategy = self._synchronous or self._local_steps
        self._thread_draws = ThreadDraws(self._is_past_replay)

    def install(self) -> None:
        """Install all patches, and protect the script's files if this process will replay."""
        ranks, trainings = self.ranks, self._local_steps.trainings
        self.collectives.replaces_groups = True
        self._files.deviations.install()
        torch_distributed.patch_process_groups(ranks.visible_rank, ranks.size, self._store, not self.needs_exchange)
        torch_distributed.patch_checkpoints()
        torch_distributed.patch_other_parallelism()
        torch_training.patch_loaders()
        torch_training.patch_optimizers()
        torch_training.patch_models()
        if self._synchronous is not None:
            torch_training.patch_calls()
            patch_constructors()
            if not ranks.is_extra_worker:
                self.logs.follow()
                patch_loggers(self.logs)
                if self.is_continuation:
                    self._thread_draws.install()
        unfinished_files.remove_unfinished(ranks)
        keep_working_directories(ranks)
        register_job_factory(trainings.job_of_next)
        register_listener_factory(trainings.adopt)
        ranks.on_announcement = self._update_protection
        self._update_protection()

    # ---- choosing the strategy

    @property
    def needs_exchange(self) -> bool:
        """Whether the job uses local steps, in which case a script with neither DDP nor an exchange is an error."""
        return self._synchronous is None

    def use_local_steps(self) -> None:
        if self._synchronous is None:
            return
        if self._synchronous.is_training:
            raise UserError(
                "the script uses gosgd's weight exchange (such as gosgd.attach) after training with synchronous DDP;"
                " start it with --exchange method=gosgd"
            )
        self._synchronous.withdraw()
        self._synchronous, self.strategy = None, self._local_steps
        self._update_protection()

    def note_trainer_without_ddp(self) -> None:
        """Switch a single-rank trainer to local steps with gossip, because `balanced_sync` needs a DDP model.

        With one worker the updates are the same, and the job still supports restarts, resuming and joining workers.
        """
        is_open = self._synchronous is not None and not (self.strategy.is_training or self.strategy.is_plain)
        if self.ranks.size == 1 and is_open:
            self.use_local_steps()
            _log.log(
                NOTE,
                "method: gosgd, because a Trainer that starts with one worker does not use DDP, which balanced_sync"
                " needs",
            )

    def note_own_processes(self, name: str) -> None:
        if self.needs_exchange:
            raise torch_distributed.own_processes_error(name)
        if not self.strategy.is_training:
            self.strategy.note_other_parallelism(name)

    def note_plain_operation(self) -> None:
        if self._synchronous is not None:
            self._synchronous.note_training_without_ddp()

    # ---- files

    def _update_protection(self) -> None:
        ranks = self.ranks
        # Until a new worker has received the job's weights, it must not overwrite files with a model of its own.
        is_new_worker = (
            ranks.is_extra_worker and not ranks.own.has_weights and (self._protection or not self._has_exchange)
        )
        protects = self.replays or is_new_worker
        if protects and self._protection is None:
            self._protection = FileProtection(self.logs, self._is_before_training, self._before_new_file)
        elif not protects and self._protection is not None:
            self._protection.end()
            self._protection = None
            if self._synchronous is not None:
                self._thread_draws.report(ranks.rank)

    def _is_past_replay(self) -> bool:
        """Return whether the script is training and has no steps left to replay. Other threads call this."""
        strategy = self._synchronous
        if strategy is None or strategy.is_plain or strategy.has_updated_without_ddp:
            return True
        return self.ranks.own.met.step > 0 and self._protection is None

    @property
    def _has_exchange(self) -> bool:
        return self._local_steps.has_trained

    def _before_new_file(self) -> None:
        if self._synchronous is not None:
            self._synchronous.before_new_file()

    def _is_before_training(self) -> bool:
        return self.ranks.own.position == START and not self._has_exchange

    @property
    def is_continuation(self) -> bool:
        return self.ranks.own.generation > 0 or self._files.directory.job_number() > 0

    def writing(self, path: Path, last_file: str = "") -> contextlib.AbstractContextManager[None]:
        return unfinished_files.writing(self.ranks, path, last_file)

    def after_load(self, file: os.stat_result) -> None:
        super().after_load(file)
        self._files.checkpoint.note_file_of_script(file)

    def note(self, **figures: Any) -> None:
        self._files.records.note(**figures)

    def note_plan(self, steps: int = 0, samples_per_step: int = 0) -> None:
        self._files.records.announce(steps, samples_per_step)

    def note_evaluation(self, step: int, figures: Mapping[str, float], is_final: bool) -> None:
        first = min(self.job.local_ranks) if self.job.elastic else 0
        writes = self.ranks.rank == first * self.ranks.group.size and not self.ranks.replays
        self._files.records.note_evaluation(step, figures, is_final, writes)

    # ---- the end of the script

    def complete(self) -> None:
        """Complete the job after the script has ended without an error."""
        self.ranks.own.all_begun = self.ranks.waits.begun
        with self.strategy.unwatched():
            self.strategy.complete()
        ranks, records = self.ranks, self._files.records
        if ranks.group.index:
            return
        followers = range(ranks.rank + 1, ranks.rank + ranks.group.size)  # exiting before them would kill them
        ranks.move_to(Position(END))
        ranks.wait(lambda: all((status := ranks.status(rank)) and status.ended for rank in followers))
        self.marks.mark_completed(self.job.rank)
        is_first = ranks.rank == min(self.job.local_ranks) * ranks.group.size
        if not self.strategy.has_trained and is_first and ranks.own.earlier == START:
            self.marks.keep_summary(records.summary_without_training())
        if (summary := self.marks.kept_summary()) is not None:
            records.write_final_summary(summary, self.marks)

    def end_without_rank(self) -> str:
        """Save the model after a `LostRankError` and mark the job as failed. Return a message on where the model is."""
        self.marks.mark_failure_after_training(self.job.rank)
        self.strategy.save_after_error()
        path = self._files.checkpoint.path
        return f"the model is saved in {path}" if path.exists() else "no model has been saved"

    def save_after_deadlock(self) -> str:
        """Save the model from inside a deadlocked wait. Return its path, or "" if no checkpoint exists."""
        self.strategy.save_after_error()
        path = self._files.checkpoint.path
        return str(path) if path.exists() else ""

    def start_all_again(self, error: BaseException) -> bool:
        """Request a restart of all workers if that can recover from `error`, and return whether it was requested."""
        is_planned = self.strategy.save_for_restart(error)
        if is_planned or isinstance(error, NoMemberLeftError):
            self.marks.ask_for_new_start(is_planned)
            return True
        return False

    def leave(self, has_failed: bool) -> None:
        """Release this process's resources. After a failure, do not announce an end, so that peers await a restart."""
        if has_failed and self.strategy.is_outside_steps:
            self.marks.mark_failure_after_training(self.job.rank)
        self.strategy.close()
        self._files.records.close()
        if not has_failed:
            self.close()
