"""Adds what `gosgd run` provides to local steps: graceful shutdown, checkpoints, restarts and the run summary."""

import contextlib
import dataclasses
import logging
import pickle
import time
from collections.abc import Callable
from types import FrameType
from typing import Any

from torch import nn

from gosgd.extras.run.files.job_marks import Stopped
from gosgd.extras.run.files.run_files import RunFiles
from gosgd.extras.run.local_steps.consensus_checkpoint import ConsensusCheckpoint
from gosgd.extras.run.local_steps.meeting import met_record
from gosgd.extras.run.local_steps.save_at_stop import SaveAtStop
from gosgd.extras.run.local_steps.strategy import LocalSteps
from gosgd.extras.run.local_steps.training import EpochPhase, Progress
from gosgd.extras.run.local_steps.trainings import TRAINING_DIRECTORIES, Choices, Trainings
from gosgd.extras.run.local_steps.with_attach import AttachedTraining
from gosgd.extras.run.process import ScriptProcess
from gosgd.extras.run.ranks.status import END, Position
from gosgd.extras.run.signal_handlers import SignalHandlers, end_script
from gosgd.gossip.communication.membership.job_view import JobView
from gosgd.gossip.communication.membership.member import JobPhase
from gosgd.gossip.communication.membership.shm_directory import ShmDirectory
from gosgd.gossip.communication.store.relayed_store import supervised_hosts
from gosgd.gossip.methods import METHODS, Exchange
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.listener import Listener
from gosgd.utils.errors import UserError

_log = logging.getLogger("gosgd")

_HANDOVER_S = 1.0
_HANDOVER_STEPS = 4
"""At shutdown, a worker waits this many steps or seconds, whichever is longer, to hand over its push-sum mass."""


class LaunchedSteps(LocalSteps):
    """The local-steps strategy of a process that `gosgd run` has started."""

    trainings: LaunchedTrainings

    def __init__(self, process: ScriptProcess, files: RunFiles, choices: Choices) -> None:
        trainings = LaunchedTrainings(process, files, choices, serve=lambda: self.serve(is_waiting=True))
        super().__init__(trainings, replaces_ddp=True)

    def while_waiting(self) -> None:
        self.trainings.stop_if_interrupted()
        super().while_waiting()

    def complete(self) -> None:
        self.trainings.end()
        if isinstance(training := self.trainings.active, AttachedTraining):
            training.exchange.close()  # the script may not have closed its exchange

    def save_after_error(self) -> None:
        training, exchange = self.trainings.active, self.trainings.exchange
        if training is not None and exchange is not None and self._ranks.own.has_weights and exchange.check_weights():
            with contextlib.nullcontext() if training.meeting.is_loaded else exchange.consensus_weights():
                self.trainings.save(exchange)

    @property
    def is_outside_steps(self) -> bool:
        training = self.trainings.newest
        is_between_epochs = training is not None and (training.phase is EpochPhase.OVER or training.meeting.is_loaded)
        return is_between_epochs and not self._ranks.replays

    def close(self) -> None:
        self.trainings.release()
        super().close()


class LaunchedTrainings(Trainings, Listener):
    """Extends `Trainings` with checkpoints, metrics and graceful shutdown under `gosgd run`.

    Args:
        serve: answers other ranks' requests for weights or cached collective results.

    Attributes:
        exchange: the exchange of the most recent training run.
    """

    def __init__(self, process: ScriptProcess, files: RunFiles, choices: Choices, serve: Callable[[], None]) -> None:
        super().__init__(process, choices)
        self._job = process.job
        self._files = files
        self._options = files.run.run
        self._records = files.records
        self._serve = serve
        self._checkpoint = ConsensusCheckpoint(files.directory, files.checkpoint)
        self.exchange: Exchange | None = None
        self._private_jobs: list[ShmDirectory] = []
        self._handlers = SignalHandlers(files.marks, self._options.grace_s)
        self._interrupted = False
        self._started_at: float | None = None
        self._checkpoint_due = 0.0

    # ---- starting a training run

    def job_of_next(self) -> Job:
        """Return the `Job` for the next exchange. Each training run has its own shared-memory directory."""
        job, number = self._job, self.next_number - isinstance(self.active, AttachedTraining)
        if not self._is_building and self.ranks.board.has(met_record(Position(number, END, 0))):
            # This training run ended before the restart. Repeat it in a private job, then load its final weights.
            self._private_jobs.append(ShmDirectory.create(capacity=job.workers, founders=1))
            return dataclasses.replace(job, rank=0, directory=self._private_jobs[-1], hosts=None)
        if number == 1:
            return job
        index = TRAINING_DIRECTORIES + number
        hosts = supervised_hosts(job.directory, job.rank, index)
        return dataclasses.replace(job, directory=job.directory.shard_directory(index), hosts=hosts)

    def resumed_progress(self) -> Progress | None:
        """Return the progress saved by an earlier job, or None if the script resumes from its own checkpoint."""
        board, name = self.ranks.board, f"resumed-{self.next_number}"
        if not board.has(name):
            board.put(
                name, pickle.dumps(self._checkpoint.progress(self.next_number, self.choices.steps, self._job.checks))
            )
        progress: Progress | None = pickle.loads(board.get(name) or b"")
        # If all workers fail, the first one to restart loads the checkpoint, or newer weights that a worker published.
        is_of_this_job = bool(self.ranks.own.generation) and self._checkpoint.is_of(self.next_number, this_job=True)
        self._checkpoint.is_to_load = progress is not None or is_of_this_job
        return progress

    def adopt(self, exchange: Exchange, model: nn.Module) -> Listener | None:
        """Return a listener for a new exchange, or None if it is not the main exchange of a training run."""
        directory = exchange.job.directory
        is_later = directory.path == self._job.directory.path / f"shard-{TRAINING_DIRECTORIES + self.next_number}"
        if directory.path != self._job.directory.path and not is_later and directory not in self._private_jobs:
            return None  # an exchange of additional parameters, or of a separate job that the script created
        self.process.use_local_steps()
        method = type(exchange)
        if not method.traits.pushes:
            raise UserError(
                f"got the exchange method {method.Options.model_fields['method'].default} under gosgd run, expected"
                f" {METHODS.listed(lambda traits: traits.pushes)}; to use any other method, start the script with"
                " torchrun"
            )
        if exchange.options.local_patterns():
            raise UserError(
                "gosgd run does not support local= (layers that are never exchanged), because its checkpoints would"
                " not include those layers; start the script with torchrun"
            )
        listener: Listener = self
        if not self._is_building:
            if isinstance(self.active, AttachedTraining):
                raise UserError(
                    "got a second call of gosgd.attach or gosgd.build while the first is still active; call"
                    " gosgd.attach only once, with all modules: attach([a, b])"
                )
            if isinstance(model, nn.parallel.DistributedDataParallel):
                raise UserError(
                    "got a call of gosgd.attach or gosgd.build with a model in DistributedDataParallel, expected an"
                    " unwrapped model; remove either the call or the DDP wrapper"
                )
            if self.ranks.group.size > 1:
                raise UserError(
                    "--group-size works only with a plain DDP script, but this script calls gosgd.attach or"
                    " gosgd.build; remove the option"
                )
            self.end()
            self._checkpoint.is_to_load = self._checkpoint.is_of(self.next_number)
            self.newest = listener = AttachedTraining(self.ranks, self.next_number, model, exchange, self)
            self._files.marks.mark_attached()
            if not self.ranks.own.generation:  # a restarted worker would match its previous process's first batch
                self.same_samples.watch(model)
        self.exchange = exchange
        self._started_at = None
        step = exchange.step
        exchange.step = lambda: self._step(exchange, step)  # type: ignore[method-assign]
        return listener

    # ---- `Listener` callbacks of the exchange

    def begins_at(self, steps: int) -> int:
        """Load the run's checkpoint unless the script has loaded newer weights, and return the first step."""
        exchange = self.exchange
        assert exchange is not None
        if self._started_at is not None:
            return max(steps, exchange.steps)
        if exchange.me.generation == 0 and not exchange.view.has_begun():
            self._files.directory.check_room(exchange.flat.vector.nbytes, "--run-dir")
        if self._checkpoint.is_to_load:
            self._checkpoint.keep_decisions(exchange)
            saved = self._checkpoint.read(exchange)
            saved_steps = saved.job_step * saved.workers // exchange.job.workers
            if saved_steps >= steps:
                saved.load_into(exchange)
                steps = saved_steps
        self._records.follow(exchange)
        exchange.show = self._files.directory.add_notice
        self._started_at = time.monotonic()
        self._checkpoint_due = self._started_at + self._options.checkpoint_every_s
        return steps

    def plans(self, total_steps: int) -> None:
        """Report the planned number of steps to the launcher's progress bar."""
        self._records.announce(steps=total_steps // self._job.workers)

    def _step(self, exchange: Exchange, exchange_step: Any) -> None:
        """Run `exchange.step()`, then shut down if a signal arrived, and write metrics and a checkpoint if due."""
        exchange_step()
        if exchange.status.process_steps == 1:
            # Install the handlers late, after a trainer has installed its own. An earlier signal ends the process.
            self._handlers.install(self._interrupt)
            exchange.job.started_at()
        if self._should_stop:
            self._stop(exchange)
        if isinstance(self.newest, AttachedTraining):
            self._serve()
        if exchange.status.process_steps % self._options.log_every == 0:
            self._records.write_metrics(self.ranks.waited_s)
        if self._options.checkpoint_every_s and time.monotonic() >= self._checkpoint_due:
            if exchange.evaluates() and exchange.check_weights():
                with exchange.consensus_weights():
                    self.save(exchange)
            self._checkpoint_due = time.monotonic() + self._options.checkpoint_every_s

    def leaves(self) -> None:
        """Publish the final weights for the summary's consensus error.

        A multi-host job skips this, because the other hosts would not download them.
        """
        assert self.exchange is not None
        self._records.write_metrics(self.ranks.waited_s)  # now, so that the final wait does not count as step time
        if self.exchange.status.started and self.exchange.job.hosts is None:
            self.exchange.snapshots.publish_without_recovery()

    def ends(self, last: bool) -> None:
        """Store the summary of a finished training run, and checkpoint its final averaged weights."""
        assert self.exchange is not None
        self._records.write_metrics(self.ranks.waited_s)
        if last and self.exchange.job.directory not in self._private_jobs:
            self._files.marks.keep_summary(self._records.summary(interrupted=self._handlers.were_called))
            if not self._handlers.were_called:  # otherwise a resume would treat the interrupted epoch as complete
                self.save(self.exchange)

    # ---- graceful shutdown

    def _interrupt(self, number: int, frame: FrameType | None) -> None:
        if self.active is None:
            self._handlers.call_script(number, frame)
            self._handlers.end_unless_handled()
            return
        if not self.ranks.own.has_weights:  # this rank has not caught up, so the script would save stale weights
            raise Stopped(0)
        self._interrupted = True
        if self.save_at_stop is None and self.driver is not None and self.driver.saves_at_stop:
            self.save_at_stop = SaveAtStop(self.ranks, self._options.grace_s / 3)
        self._handlers.call_script(number, frame)

    @property
    def _should_stop(self) -> bool:
        is_due = self._interrupted and not self._handlers.script_has_time
        return is_due and (self.save_at_stop is None or self.save_at_stop.is_over)

    def stop_if_interrupted(self) -> None:
        if self.save_at_stop is not None and self.driver is not None:
            self.save_at_stop.propose(self.driver.shown)  # other ranks may be blocked until they see this proposal
        if self._should_stop and self.exchange is not None and self.ranks.own.has_weights:
            self._stop(self.exchange)

    def _stop(self, exchange: Exchange) -> None:
        """Leave the job and end the script, which would otherwise save an unfinished model as its result."""
        assert self._started_at is not None
        assert self.newest is not None
        self._interrupted = False
        step_s = (time.monotonic() - self._started_at) / max(1, exchange.status.process_steps)
        left_s = self._options.grace_s / 2 if self._handlers.were_called else self._options.grace_s
        handover_s = min(left_s / 2, max(_HANDOVER_S, _HANDOVER_STEPS * step_s))
        self._records.write_metrics(self.ranks.waited_s)
        exchange.listener = Listener()
        exchange.snapshots.publish()
        saved = True
        has_weights = exchange.check_weights()
        if not has_weights:
            exchange.abandon()
        if exchange.departure.leave(handover_s, stay=False):
            self._records.write_summary(self._records.summary(interrupted=True))
            saved = self.save(exchange)
            if saved and self.with_ddp is not None and self.newest.progress() is None:
                _log.warning(
                    "without load balancing, --resume auto needs the script to load a checkpoint"
                    " of its own; the current weights are in %s",
                    self._files.checkpoint.path,
                )
        exchange.departure.release(exchange.holds_consensus)
        if has_weights and exchange.job.elastic and _host_ends_without_consensus(exchange.job.directory):
            saved = self.save(exchange)  # lets the run resume from this host if the other hosts are lost
        self.newest.close()
        end_script(self._files.marks, 0 if saved else 1)

    def save(self, exchange: Exchange) -> bool:
        """Write the checkpoint, and return whether that succeeded."""
        assert self.newest is not None
        try:
            self._checkpoint.write(exchange, self.newest.number, self.newest.progress())
        except OSError as error:
            _log.warning("the checkpoint of step %d could not be written: %s", exchange.counter.job_step, error)
            return False
        return True

    def release(self) -> None:
        """Leave the exchange immediately, and remove the private job directories that `job_of_next` created."""
        if self.exchange is not None and self._started_at is not None:
            self.exchange.listener = Listener()
            self.exchange.abandon()
        for job in self._private_jobs:
            job.remove()


def _host_ends_without_consensus(directory: ShmDirectory) -> bool:
    """Return whether all workers on this host have left the job, handing their push-sum mass to other hosts."""
    view = JobView.open(directory)
    have_ended = all(view.status(member).gone or view.dead(member) for member in view.members())
    return have_ended and view.phase() != JobPhase.OVER
