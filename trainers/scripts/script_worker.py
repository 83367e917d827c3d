"""A worker of `gosgd run`: metrics, checkpoints, stop signals and the final model, around the script's own loop."""

from __future__ import annotations

import logging
import os
import sys
import time
from collections.abc import Callable, Iterable
from functools import partial
from types import FrameType
from typing import ClassVar

from torch import nn

from gosgd.configs.support.errors import UserError
from gosgd.configs.support.stop_signals import handle_stop_signals
from gosgd.gossip.lifecycle.listener import Listener, follow_exchanges
from gosgd.gossip.membership.job_directory import JobDirectory
from gosgd.gossip.membership.job_view import JobView
from gosgd.gossip.membership.liveness_locks import is_held, try_lock
from gosgd.gossip.membership.member import JobPhase, Member
from gosgd.gossip.methods import Exchange
from gosgd.trainers.run.run_directory import RunDirectory
from gosgd.trainers.scripts.config import ScriptRun
from gosgd.trainers.scripts.consensus_checkpoint import ConsensusCheckpoint
from gosgd.trainers.scripts.same_samples import SameSamplesCheck
from gosgd.trainers.scripts.script_group import ScriptGroup
from gosgd.trainers.scripts.script_records import ScriptRecords

_log = logging.getLogger("gosgd")

_FINAL = "final-weights-saved"
"""File in the job directory which says that the checkpoint has the final consensus."""
_SAVER = "saver.lock"
"""Locked by the worker whose script saves the final model, until it ends."""
_PATIENCE_S = 1.0
_PATIENCE_STEPS = 4
"""Time that an interrupted worker waits for others to receive its mass; the longer of the two applies."""


def training_is_over(job: JobDirectory) -> bool:
    """Return whether the final consensus of a job is in the checkpoint."""
    return (job.path / _FINAL).exists()


def final_model_is_being_saved(job: JobDirectory) -> bool:
    """Return whether the script of the worker with the final consensus still runs."""
    return is_held(job.path / _SAVER)


def _have_ended(view: JobView, members: Iterable[Member]) -> bool:
    return all(view.status(member).gone or view.dead(member) for member in members)


class ScriptWorker(Listener):
    """Follows the exchange of a script that `gosgd run` has started.

    Args:
        job: directory of the job on this host.

    Attributes:
        current: the worker of this process, or None if `gosgd run` has not started it.
        exchange: that of the script; None until it has built one.
        group: what the script sees of torch.distributed.
        records: writes to the run directory; available after the start of the exchange.
        same_samples: warns if the script does not divide its data.
    """

    current: ClassVar[ScriptWorker | None] = None
    records: ScriptRecords

    def __init__(self, run: ScriptRun, directory: RunDirectory, job: JobDirectory) -> None:
        self._run = run
        self._directory = directory
        self._job = job
        self._checkpoint = ConsensusCheckpoint(directory)
        self._interrupted = False
        self._started_at: float | None = None
        self._checkpoint_due = 0.0
        self.exchange: Exchange | None = None
        self.group = ScriptGroup(job, int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]))
        self.same_samples = SameSamplesCheck(job)

    def install(self) -> None:
        """Follow the exchange that the script will build in this process."""
        ScriptWorker.current = self
        follow_exchanges(self._adopt)
        self.group.install()

    def _adopt(self, exchange: Exchange, model: nn.Module) -> Listener | None:
        """Follow a new exchange, if it is that of the job.

        Raises:
            UserError: the launcher cannot supervise it, because it is not gossip or is the second one.
        """
        if exchange.job.directory.path != self._job.path:  # it exchanges further parameters, or is the script's own job
            return None
        method = type(exchange)
        if not method.gossips:
            raise UserError(
                f"got the exchange method {method.Options.model_fields['method'].default} under gosgd run, expected"
                " gosgd; start scripts with other methods with torchrun"
            )
        if self.exchange is not None:
            raise UserError(
                "got a second training in the script, expected one under gosgd run; start each as a job of its own"
            )
        self.exchange = exchange
        self._model = model
        exchange.step = partial(self._step, exchange, exchange.step)  # type: ignore[method-assign]
        return self

    # ---- events of the exchange

    def begins_at(self, steps: int) -> int:
        """Continue from the checkpoint of the run, unless the script has loaded newer weights or a peer has them."""
        exchange = self.exchange
        assert exchange is not None
        if self._started_at is not None:
            return max(steps, exchange.steps)
        if exchange.me.generation == 0 and not exchange.view.has_begun():
            self._directory.check_room(exchange.flat.vector.nbytes, "--run-dir")
        if self._checkpoint.path.exists():
            saved = self._checkpoint.read(exchange)
            saved_steps = saved.job_step * saved.workers // exchange.job.workers
            if saved_steps >= steps:
                saved.load_into(exchange)
                steps = saved_steps
        self.records = ScriptRecords(self._run, self._directory, exchange)
        exchange.report_to(lambda line: self._directory.add_to_environment(rate=line))  # the launcher shows it
        if exchange.me.generation == 0:  # a restarted worker may read the first batch of its predecessor again
            self.same_samples.watch(self._model)
        self._started_at = time.monotonic()
        self._checkpoint_due = self._started_at + self._run.run.checkpoint_every_s
        self.group.training_begins()
        return steps

    def plans(self, total_steps: int) -> None:
        """Pass the length of the job on to the progress bar."""
        if self.exchange is not None and self._started_at is not None:
            self.records.announce(steps=total_steps // self.exchange.job.workers)

    def _step(self, exchange: Exchange, exchange_step: Callable[[], None]) -> None:
        """Exchange for the script. Then write the metrics and the checkpoint if due, and stop after a signal."""
        exchange_step()
        options = self._run.run
        if exchange.status.steps_made == 1:
            # Until now a signal has ended the process at once. Trainers have installed their handlers, too.
            handle_stop_signals(self._interrupt)
            exchange.job.started_at()
        if self._interrupted:
            self._stop(exchange)
        if exchange.status.steps_made % options.log_every == 0:
            self.records.write_metrics()
        if options.checkpoint_every_s and time.monotonic() >= self._checkpoint_due:
            if exchange.evaluates() and exchange.check_weights():
                with exchange.consensus_weights():
                    self._save(exchange)
            self._checkpoint_due = time.monotonic() + options.checkpoint_every_s

    def ends(self, last: bool) -> None:
        """Give the final consensus to all workers of this host, so that their scripts go on with the same model."""
        exchange = self.exchange
        assert exchange is not None
        self.records.write_metrics()
        if last:
            try_lock(self._job.path / _SAVER)
            self.records.prepare_summary(interrupted=False)
            if self._save(exchange):
                self._job.claim(_FINAL)
        elif self._wait_for_final_weights(exchange):
            self._checkpoint.read(exchange).load_into(exchange)
        else:
            _log.warning("the workers of this host end with their own weights; another process has the consensus")
        self.group.training_ends(is_main=last)

    def _wait_for_final_weights(self, exchange: Exchange) -> bool:
        """Return whether the last worker has saved the consensus. It may also have died, or be on another host."""
        view = JobView.open(self._job)
        while not training_is_over(self._job):
            others = [member for member in view.members() if member != exchange.me]
            if _have_ended(view, others):
                return training_is_over(self._job)
            time.sleep(0.01)
        return True

    # ---- stopping

    def _interrupt(self, number: int, frame: FrameType | None) -> None:
        self._interrupted = True

    def _stop(self, exchange: Exchange) -> None:
        """Leave the job and end the script, which would otherwise save an unfinished model as its result."""
        assert self._started_at is not None
        step_s = (time.monotonic() - self._started_at) / exchange.status.steps_made
        patience_s = min(self._run.run.grace_s / 2, max(_PATIENCE_S, _PATIENCE_STEPS * step_s))
        self.records.write_metrics()
        exchange.publish()
        saved = True
        has_weights = exchange.check_weights()
        if not has_weights:
            exchange.abandon()
        if exchange.leave(patience_s, stay=False):
            self.records.prepare_summary(interrupted=True)
            saved = self._save(exchange)
        exchange.listener = Listener()
        exchange.release(exchange.holds_consensus)
        if has_weights and exchange.job.elastic and self._host_ends_without_consensus():
            saved = self._save(exchange)  # the run can be resumed from this host, if the others are lost
        sys.exit(0 if saved else 1)

    def _host_ends_without_consensus(self) -> bool:
        """Return whether all workers of this host have left, and have given their mass to other hosts."""
        view = JobView.open(self._job)
        return _have_ended(view, view.members()) and view.phase() != JobPhase.OVER

    def _save(self, exchange: Exchange) -> bool:
        try:
            self._checkpoint.write(exchange)
        except OSError as error:
            _log.warning("the checkpoint of step %d is not written: %s", exchange.job_step, error)
            return False
        return True

    def finish(self, succeeded: bool) -> None:
        """Complete the job after the script has ended.

        Args:
            succeeded: whether the script has ended without an error.
        """
        if self.exchange is not None and succeeded:
            self.exchange.close()  # the script may not have called it
        if self.exchange is not None and self._started_at is not None:
            self.exchange.listener = Listener()
            self.exchange.abandon()
            self.records.close(succeeded)
