"""A worker of `gosgd run`: stop signals, checkpoints, restarts and the end of the job, around the script's own loop."""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import os
import pickle
import time
from collections.abc import Mapping
from pathlib import Path
from types import FrameType
from typing import Any

from torch import nn
from torch._C._distributed_c10d import HashStore

from gosgd.configs.support.errors import UserError
from gosgd.configs.support.stop_signals import handle_stop_signals
from gosgd.gossip.devices.sharded_replicas import Shard
from gosgd.gossip.job import Job, provide_job
from gosgd.gossip.lifecycle.listener import Listener, follow_exchanges
from gosgd.gossip.membership.job_directory import JobDirectory
from gosgd.gossip.membership.job_view import JobView
from gosgd.gossip.membership.member import JobPhase
from gosgd.gossip.methods import METHODS, Exchange
from gosgd.gossip.store.relayed_store import supervised_hosts
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.user_scripts.balanced_patches import patch_for_balanced_sync
from gosgd.trainers.user_scripts.config import BALANCED, ScriptRun
from gosgd.trainers.user_scripts.files.job_marks import JobMarks, Stopped
from gosgd.trainers.user_scripts.files.metrics_and_summary import ScriptRecords
from gosgd.trainers.user_scripts.local_steps.consensus_checkpoint import ConsensusCheckpoint
from gosgd.trainers.user_scripts.local_steps.meeting import met_record
from gosgd.trainers.user_scripts.local_steps.training import Phase, Progress
from gosgd.trainers.user_scripts.local_steps.with_attach import AttachedTraining
from gosgd.trainers.user_scripts.patches import torch_training
from gosgd.trainers.user_scripts.process import TRAINING_DIRECTORIES, Choices, ScriptProcess
from gosgd.trainers.user_scripts.ranks.ranks import Ranks
from gosgd.trainers.user_scripts.ranks.status import END, START, Position
from gosgd.trainers.user_scripts.ranks.worker_group import WorkerGroup
from gosgd.trainers.user_scripts.recovery import unfinished_files
from gosgd.trainers.user_scripts.recovery.catch_up import NoMemberLeftError
from gosgd.trainers.user_scripts.recovery.file_protection import FileProtection, keep_working_directories
from gosgd.trainers.user_scripts.synchronous.run_records import BalancedRun
from gosgd.trainers.user_scripts.synchronous.training import BalancedTraining, Role

_log = logging.getLogger("gosgd")

_PATIENCE_S = 1.0
_PATIENCE_STEPS = 4
"""Time that an interrupted worker waits for others to receive its mass; the longer of the two applies."""


class ScriptWorker(ScriptProcess, Listener):
    """The process of a script that `gosgd run` has started. It follows the exchange of each training.

    Attributes:
        marks: tell the supervisor how the script has fared.
    """

    def __init__(self, run: ScriptRun, directory: RunDirectory, job: Job) -> None:
        shard = job.shard or Shard()
        self._store = job.store(f"script-{shard.start}", own_replica=True) if shard.count > 1 else HashStore()
        whole = job.directory.of_all_shards()
        job = dataclasses.replace(job, directory=whole, hosts=supervised_hosts(whole, job.rank, 0), shard=None)
        self.marks = JobMarks(job.directory, directory)
        ranks = Ranks(job, WorkerGroup(shard.index, shard.count), self.marks.spill)
        is_balanced = run.run.exchange.get("method") == BALANCED
        choices = Choices(run.run.steps, {} if is_balanced else run.run.exchange)
        super().__init__(job, ranks, choices, replaces_ddp=not is_balanced)
        self._run = run
        self._directory = directory
        self._checkpoint = ConsensusCheckpoint(directory)
        self._records = ScriptRecords(run, directory, job.rank)
        self._exchange: Exchange | None = None
        self._protection: FileProtection | None = None
        self._private_jobs: list[JobDirectory] = []
        self._interrupted = False
        self._started_at: float | None = None
        self._checkpoint_due = 0.0
        self._is_marked_plain = False
        take_signals = lambda: handle_stop_signals(self._interrupt)  # noqa: E731
        self._balanced_run = BalancedRun(run, directory, job, ranks, self._records, self._checkpoint, take_signals)
        if is_balanced:
            split: Any = "equal" if run.run.steps == "equal" else run.run.exchange.get("split", "auto")
            self.balanced = BalancedTraining(ranks, split, self._balanced_run)
            self.balanced.on_plain = self.collectives.agree_anew

    def install(self) -> None:
        """Prepare torch and gosgd for the script."""
        torch_training.patch_process_groups(
            self.ranks.visible_rank, self.ranks.size, self._store, self.balanced is not None
        )
        torch_training.patch_checkpoints()
        torch_training.patch_loaders()
        torch_training.patch_optimizers()
        torch_training.patch_ddp()
        torch_training.patch_other_parallelism()
        if self.balanced is not None:
            patch_for_balanced_sync()
        unfinished_files.remove_unfinished(self.ranks)
        keep_working_directories(self.ranks)
        provide_job(self.job_of_next_training)
        follow_exchanges(self._adopt)
        self.ranks.on_announcement = self._update_protection
        self._update_protection()

    def _update_protection(self) -> None:
        ranks = self.ranks
        # Until a worker has joined, its model may be another one or untrained.
        is_new_guest = ranks.is_guest and not ranks.own.has_weights and (self._protection or self.training is None)
        protects = self.repeats or is_new_guest
        if protects and self._protection is None:
            own = (self.job.directory.path.parent, self._directory.path.absolute())
            self._protection = FileProtection(tuple(f"{path}/" for path in own), self._is_before_training)
        elif not protects and self._protection is not None:
            self._protection.end()
            self._protection = None

    def _is_before_training(self) -> bool:
        return self.ranks.own.position == START and self.training is None

    # ---- the beginning of a training

    def begin_to_follow(self) -> None:
        if self.balanced is not None and self.balanced.has_updated_without_ddp:
            self.marks.unmark_plain()
            self.collectives.agree_anew()
            self._is_marked_plain = False

    def use_local_steps(self) -> None:
        if self.balanced is None:
            return
        if self.balanced.follows:
            raise UserError("the script uses gossip after a training in DDP; start it with --exchange method=gosgd")
        self.begin_to_follow()
        self.balanced, self.replaces_ddp = None, True
        self.ranks.behind_until, self.ranks.waiting = START, contextlib.nullcontext
        self._update_protection()

    def note_plain_operation(self) -> None:
        if not self._is_marked_plain and self.balanced is not None and not self.balanced.is_plain:
            self._is_marked_plain = True
            self._balanced_run.mark_plain("it trains without DistributedDataParallel")

    def job_of_next_training(self) -> Job:
        """Return the job of the next exchange. Each training has a job directory of its own."""
        job, number = self.job, self.next_number - isinstance(self.active, AttachedTraining)
        if not self._is_building and self.ranks.board.has(met_record(Position(number, END, 0))):
            # The script was restarted after this training. It runs through it alone, and gets the final model.
            self._private_jobs.append(JobDirectory.create(capacity=job.workers, founders=1))
            return dataclasses.replace(job, rank=0, directory=self._private_jobs[-1], hosts=None)
        if number == 1:
            return job
        index = TRAINING_DIRECTORIES + number
        hosts = supervised_hosts(job.directory, job.rank, index)
        return dataclasses.replace(job, directory=job.directory.of_shard(index), hosts=hosts)

    @property
    def is_continuation(self) -> bool:
        return self.ranks.own.generation > 0 or self._directory.job_number() > 0

    def writing(self, path: Path, last_file: str = "") -> contextlib.AbstractContextManager[None]:
        return unfinished_files.writing(self.ranks, path, last_file)

    def after_load(self, file: os.stat_result) -> None:
        super().after_load(file)
        self._checkpoint.note_file_of_script(file)

    def resumed_progress(self) -> Progress | None:
        """Return the progress in the checkpoint of an earlier job, unless the script resumes from one of its own."""
        board, name = self.ranks.board, f"resumed-{self.next_number}"
        if not board.has(name):
            board.put(name, pickle.dumps(self._checkpoint.progress(self.next_number, self.choices.steps)))
        progress: Progress | None = pickle.loads(board.get(name) or b"")
        # If all workers die, the first one that returns begins with the checkpoint or with newer published weights.
        is_of_this_job = bool(self.ranks.own.generation) and self._checkpoint.is_of(self.next_number, this_job=True)
        self._checkpoint.is_to_load = progress is not None or is_of_this_job
        return progress

    def _adopt(self, exchange: Exchange, model: nn.Module) -> Listener | None:
        """Follow a new exchange, if it is that of a training.

        Raises:
            UserError: the launcher cannot supervise it.
        """
        directory = exchange.job.directory
        is_later = directory.path == self.job.directory.path / f"shard-{TRAINING_DIRECTORIES + self.next_number}"
        if directory.path != self.job.directory.path and not is_later and directory not in self._private_jobs:
            return None  # it exchanges further parameters, or is the script's own job
        self.use_local_steps()
        method = type(exchange)
        if not method.kind.pushes:
            raise UserError(
                f"got the exchange method {method.Options.model_fields['method'].default} under gosgd run, expected"
                f" {METHODS.listed(lambda kind: kind.pushes)}; start scripts with other methods with torchrun"
            )
        listener: Listener = self
        if not self._is_building:
            if isinstance(self.active, AttachedTraining):
                raise UserError(
                    "got a second exchange while the first is open; pass all modules to one: attach([a, b])"
                )
            if isinstance(model, nn.parallel.DistributedDataParallel):
                raise UserError(
                    "got a call of gosgd.attach or gosgd.build with a model in DistributedDataParallel, expected only"
                    " one of the two; gosgd run needs no attach for a model in DDP"
                )
            if self.ranks.group.size > 1:
                raise UserError("got --group-size for a script with its own exchange, expected one with DDP alone")
            self.end_training()
            self._checkpoint.is_to_load = self._checkpoint.is_of(self.next_number)
            self.training = listener = AttachedTraining(self.ranks, self.next_number, model, exchange, self)
            self.marks.mark_attached()
            if not self.ranks.own.generation:  # a restarted worker may read the first batch of its predecessor again
                self.same_samples.watch(model)
        self._exchange = exchange
        self._started_at = None
        step = exchange.step
        exchange.step = lambda: self._step(exchange, step)  # type: ignore[method-assign]
        return listener

    # ---- events of the exchange

    def begins_at(self, steps: int) -> int:
        """Continue from the checkpoint of the run, unless the script has loaded newer weights or a peer has them."""
        exchange = self._exchange
        assert exchange is not None
        if self._started_at is not None:
            return max(steps, exchange.steps)
        exchange.transport.leave_room(2 * exchange.flat.parameter_size)  # Adam allocates its state in its first step
        if exchange.me.generation == 0 and not exchange.view.has_begun():
            self._directory.check_room(exchange.flat.vector.nbytes, "--run-dir")
        if self._checkpoint.is_to_load:
            self._checkpoint.keep_decisions(exchange)
            saved = self._checkpoint.read(exchange)
            saved_steps = saved.job_step * saved.workers // exchange.job.workers
            if saved_steps >= steps:
                saved.load_into(exchange)
                steps = saved_steps
        self._records.follow(exchange)
        exchange.report_to(self._directory.add_notice)
        self._started_at = time.monotonic()
        self._checkpoint_due = self._started_at + self._run.run.checkpoint_every_s
        return steps

    def plans(self, total_steps: int) -> None:
        """Pass the length of the job on to the progress bar."""
        self.note_plan(steps=total_steps // self.job.workers)

    def note(self, **figures: Any) -> None:
        self._records.note(**figures)

    def note_plan(self, steps: int = 0, samples_per_step: int = 0) -> None:
        self._records.announce(steps, samples_per_step)

    def note_evaluation(self, step: int, figures: Mapping[str, float], is_final: bool) -> None:
        first = min(self.job.local_ranks) if self.job.elastic else 0
        is_first_of_host = self.ranks.rank == first * self.ranks.group.size
        self._records.note_evaluation(step, figures, is_final, writes=is_first_of_host and not self.ranks.repeats)

    def _step(self, exchange: Exchange, exchange_step: Any) -> None:
        """Exchange for the script. Then write the metrics and the checkpoint if due, and stop after a signal."""
        exchange_step()
        options = self._run.run
        if exchange.status.steps_made == 1:
            # Until now a signal has ended the process at once. Trainers have installed their handlers, too.
            handle_stop_signals(self._interrupt)
            exchange.job.started_at()
        if self._interrupted:
            self._stop(exchange)
        if isinstance(self.training, AttachedTraining):
            self.serve(is_waiting=True)
        if exchange.status.steps_made % options.log_every == 0:
            self._records.write_metrics()
        if options.checkpoint_every_s and time.monotonic() >= self._checkpoint_due:
            if exchange.evaluates() and exchange.check_weights():
                with exchange.consensus_weights():
                    self._save(exchange)
            self._checkpoint_due = time.monotonic() + options.checkpoint_every_s

    def ends(self, last: bool) -> None:
        """Write the final consensus of a training to the run directory."""
        assert self._exchange is not None
        self._records.write_metrics()
        if last and self._exchange.job.directory not in self._private_jobs:
            self.marks.keep_summary(self._records.summary(interrupted=False))
            self._save(self._exchange)

    # ---- stopping

    def _interrupt(self, number: int, frame: FrameType | None) -> None:
        if self.balanced is not None and self.balanced.role is Role.TRAINS:
            self.balanced.stop_is_asked = True
            return
        if self.active is None or not self.ranks.own.has_weights:
            raise Stopped(0)
        self._interrupted = True

    def _while_waiting(self) -> None:
        if self._interrupted and self._exchange is not None and self.ranks.own.has_weights:
            self._stop(self._exchange)
        super()._while_waiting()

    def _stop(self, exchange: Exchange) -> None:
        """Leave the job and end the script, which would otherwise save an unfinished model as its result."""
        assert self._started_at is not None
        assert self.training is not None
        self._interrupted = False
        step_s = (time.monotonic() - self._started_at) / max(1, exchange.status.steps_made)
        patience_s = min(self._run.run.grace_s / 2, max(_PATIENCE_S, _PATIENCE_STEPS * step_s))
        self._records.write_metrics()
        exchange.listener = Listener()
        exchange.publish()
        saved = True
        has_weights = exchange.check_weights()
        if not has_weights:
            exchange.abandon()
        if exchange.leave(patience_s, stay=False):
            self._records.write_summary(self._records.summary(interrupted=True))
            saved = self._save(exchange)
            if saved and self.ddp_training is not None and self.training.progress() is None:
                _log.warning(
                    "with equal steps, --resume auto begins anew unless the script loads a checkpoint of its own; the"
                    " present weights are in %s",
                    self._checkpoint.path,
                )
        exchange.release(exchange.holds_consensus)
        if has_weights and exchange.job.elastic and _host_ends_without_consensus(exchange.job.directory):
            saved = self._save(exchange)  # the run can be resumed from this host, if the others are lost
        self.training.close()
        raise Stopped(0 if saved else 1)

    def _save(self, exchange: Exchange) -> bool:
        assert self.training is not None
        try:
            self._checkpoint.write(exchange, self.training.number, self.training.progress())
        except OSError as error:
            _log.warning("the checkpoint of step %d is not written: %s", exchange.job_step, error)
            return False
        return True

    # ---- the end of the script

    @property
    def has_exchanged(self) -> bool:
        """Whether the script has begun a training with gossip."""
        return self.training is not None

    def complete(self) -> None:
        """Complete the job after the script has ended without an error."""
        if self.balanced is not None:
            self.balanced.complete()
        self.end_training()
        if isinstance(self.active, AttachedTraining):
            self.active.exchange.close()  # the script may not have called it
        ranks = self.ranks
        if ranks.group.index:
            return
        followers = range(ranks.rank + 1, ranks.rank + ranks.group.size)  # they would be ended with this process
        ranks.move_to(Position(END))
        ranks.wait(lambda: all((status := ranks.status(rank)) and status.ended for rank in followers))
        self.marks.mark_completed(self.job.rank)
        has_trained = self.training is not None or (self.balanced is not None and self.balanced.follows)
        if (
            not has_trained
            and ranks.rank == min(self.job.local_ranks) * ranks.group.size
            and ranks.own.earlier == START
        ):
            self.marks.keep_summary(self._records.summary_without_training())
        if (summary := self.marks.kept_summary()) is not None:
            self._records.write_summary(summary)

    def end_without_rank(self) -> str:
        """Save the model after a `LostRankError`, keep the job from going on, and return where the model is."""
        self.marks.mark_failure_after_training(self.job.rank)
        if self.balanced is not None:
            self.balanced.save_after_error()
        training, exchange = self.active, self._exchange
        if training is not None and exchange is not None and self.ranks.own.has_weights and exchange.check_weights():
            with contextlib.nullcontext() if training.meeting.in_model else exchange.consensus_weights():
                self._save(exchange)
        path = self._checkpoint.path
        return f"the model is saved in {path}" if path.exists() else "no model has been saved"

    def start_all_again(self, error: BaseException) -> bool:
        """Ask for a new start of all workers if that helps against an error, and return whether it does."""
        is_planned = self.balanced is not None and self.balanced.save_for_restart(error)
        if is_planned or isinstance(error, NoMemberLeftError):
            self.marks.ask_for_new_start(is_planned)
            return True
        return False

    def leave(self, has_failed: bool) -> None:
        """Release all that this process holds. After a failure the others wait a while for its restart."""
        training = self.training
        is_between_epochs = training is not None and (training.phase is Phase.OVER or training.meeting.in_model)
        if has_failed and is_between_epochs and not self.ranks.repeats:
            self.marks.mark_failure_after_training(self.job.rank)
        if self._exchange is not None and self._started_at is not None:
            self._exchange.listener = Listener()
            self._exchange.abandon()
        if self.balanced is not None:
            if has_failed and self.balanced.is_outside_steps:
                self.marks.mark_failure_after_training(self.job.rank)
            self.balanced.close()
        self._records.close()
        if not has_failed:
            self.close()
        for job in self._private_jobs:
            job.remove()


def _host_ends_without_consensus(directory: JobDirectory) -> bool:
    """Return whether all workers of this host have left, and have given their mass to other hosts."""
    view = JobView.open(directory)
    have_ended = all(view.status(member).gone or view.dead(member) for member in view.members())
    return have_ended and view.phase() != JobPhase.OVER
