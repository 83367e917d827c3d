"""Everything between the iterations of a training loop, from restoring a checkpoint to leaving the job."""

import contextlib
import logging
import signal
import time
from collections.abc import Generator, Iterator
from typing import Any

from gosgd import gossip
from gosgd.gossip.communication.deadline import Cancelled
from gosgd.gossip.methods.balanced_sync.membership import StoppedError
from gosgd.gossip.runtime.health.recovery import DivergedError
from gosgd.gossip.simulation.asynchronous_clock import AsynchronousClock
from gosgd.trainers.checkpoints.tensor_file import ShardWriters
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.worker.checkpoint_timer import CheckpointTimer
from gosgd.trainers.worker.checkpoints import WorkerCheckpoints
from gosgd.trainers.worker.evaluation import ConsensusEvaluation
from gosgd.trainers.worker.evaluator import Evaluator
from gosgd.trainers.worker.final_results import FinalResults
from gosgd.trainers.worker.options import WorkerOptions
from gosgd.trainers.worker.sent_bytes import SentBytesCounter
from gosgd.trainers.worker.shutdown import EndReason, Shutdown
from gosgd.trainers.worker.simulated_time import SimulatedTimeRecorder
from gosgd.trainers.worker.simultaneous_evaluation import SimultaneousEvaluation
from gosgd.trainers.worker.stop_request import StopRequest
from gosgd.trainers.worker.time_log import TimeLog
from gosgd.trainers.worker.training_log import TrainingLog
from gosgd.trainers.worker.training_state import TrainingState
from gosgd.trainers.worker.unsaved_steps import UnsavedSteps
from gosgd.utils.safeguard import describe_error

_log = logging.getLogger("gosgd")


class WorkerServices:
    """Exchanges, logs, evaluates, checkpoints and stops on behalf of a training loop.

        with services.running():
            for position in services.steps():
                ...

    Args:
        resume: whether to resume from the newest checkpoint.
    """

    def __init__(
        self,
        options: WorkerOptions,
        directory: RunDirectory,
        exchange: gossip.Exchange,
        local: TrainingState,
        evaluator: Evaluator,
        writers: ShardWriters,
        resume: bool,
    ) -> None:
        self.options = options
        self.directory = directory
        self.exchange = exchange
        self.job = exchange.job
        self.local = local
        self.end_reason: EndReason | None = None
        self.final_checkpoint_failed = False
        self._shard = writers.shard
        self._is_training = False
        self._first_step = 0
        self._global_step = 0
        self._previous_global_step = 0
        self._position = 0  # step that drives the learning rate schedule and ends training
        self._job_start_time = 0.0

        if exchange.options.trace != "off":
            exchange.tracer.begin(directory.traces, exchange.options.trace == "updates", lambda: self._position)
        self._simulation = SimulatedTimeRecorder(exchange, directory)
        self._traits = exchange.traits
        self._stop = StopRequest(exchange, options.run.grace_s)
        self._stopping = self._stop.policy
        self._sent_bytes = SentBytesCounter(exchange)
        self._recorder = self.job.clock.recorder
        self._time_log = TimeLog(exchange, directory)
        self._checkpoints = WorkerCheckpoints(
            options, directory, exchange, local, writers, self._sent_bytes, self._time_log
        )
        self._backlog = self._checkpoints.backlog
        self._timer = CheckpointTimer(exchange, self._checkpoints.files, self._stopping.poll)
        self._unsaved = UnsavedSteps(exchange, directory, self._checkpoints.files)
        self._evaluation = ConsensusEvaluation(
            options, directory, exchange, local, evaluator, self._stopping, self._sent_bytes
        )
        results = FinalResults(options, directory, exchange, local, evaluator, self._evaluation)
        self._shutdown = Shutdown(exchange, self._stop, self._checkpoints, results, self._sent_bytes, self._time_log)
        self._simultaneous_evaluation: SimultaneousEvaluation | None = None
        self._monitor = self._evaluation.monitor
        self._training_log = TrainingLog(
            options, directory, exchange, local, self._sent_bytes, self._checkpoints.files, self._time_log
        )
        (generation,) = self._shard.agree(exchange.me.generation)
        self._should_resume = exchange.resumption.reads_checkpoint(resume, restarted=generation > 0)

    @property
    def is_complete(self) -> bool:
        return self.end_reason is not None and self.end_reason.is_complete

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Handle stop signals, and the errors that a stopping peer causes in the body of the loop."""
        try:
            try:
                with self._stop.watching(self._unsaved.update):
                    yield
            except RuntimeError as error:
                if not self._is_training:
                    raise
                steps = self.exchange.steps
                if isinstance(error, StoppedError):  # while waiting for peers; the last completed step is intact
                    self._finish(EndReason.PEERS_FINISHED if steps >= self.local.steps else EndReason.SIGNAL)
                elif self._stopping.explains_failed_step():
                    _log.warning("step %d has failed while the job was stopping: %s", steps + 1, error)
                    self.final_checkpoint_failed = self._unsaved.settle(f"it raised {describe_error(error)}")
                    self._finish(EndReason.FAILED_STEP)
                else:
                    raise
        except DivergedError:
            self._close_files(self.options.run.grace_s / 4)
            raise
        except Exception as error:
            if self._stopping.poll():
                self._unsaved.settle(f"it raised {describe_error(error)}")
            raise
        finally:
            self._timer.close()
            self._checkpoints.files.finish()

    def steps(self) -> Iterator[int]:
        """Yield positions in the learning rate schedule until the last step, early stopping or a signal. Then leave."""
        try:
            reason = yield from self._train()
        except Cancelled:  # all synchronous workers have given up a transfer for the start or for an evaluation
            reason = EndReason.SIGNAL
            if not self._is_training:
                self._first_step = self.exchange.steps
        self._finish(reason)

    def _train(self) -> Generator[int, None, EndReason]:
        self._start()
        self._job_start_time = self.job.started_at()  # unaffected by worker restarts
        self._is_training = True
        self.job.checks.request_stop = lambda: self._stop.interrupt(signal.SIGTERM, None)
        self._unsaved.first_step = self._first_step
        self._timer.start()
        while (reason := self._reason_to_end()) is None:
            self._begin_step()
            yield self._position
            self._end_step()
        # The last step normally evaluates this worker's model. Do it here if training stopped early or took no steps.
        if reason.is_complete and (local_metrics := self._evaluate_final_local_model()):
            self._training_log.write(self._global_step, local_metrics)
        return reason

    def _reason_to_end(self) -> EndReason | None:
        """Return why this worker takes no further step, or None if it takes one. Call this once before each step."""
        if self._position >= self.local.steps:
            return EndReason.LAST_STEP
        if self._monitor is not None and self._monitor.stops:
            return EndReason.JOINT_EARLY_STOPPING if self._monitor.stops_together else EndReason.EARLY_STOPPING
        return EndReason.SIGNAL if self._stopping.stops_before(self.exchange.steps + 1) else None

    def _finish(self, reason: EndReason) -> None:
        """Log the last metrics, save a checkpoint, take part in the final average, and close the files."""
        self._is_training = False
        self.end_reason = reason
        self._recorder.stop()
        if not reason.is_complete:
            self.job.clock.close()  # simulated clocks make workers take turns; let them checkpoint in parallel
        self._evaluation.measurement.is_training_over = True
        self.local.profile.end()
        if reason is not EndReason.FAILED_STEP or self.options.processes == 1:  # else the metrics' all-reduce may hang
            self._training_log.write(self._global_step, {})
        if reason is not EndReason.FAILED_STEP:
            self.final_checkpoint_failed = not self._shutdown.save(self._first_step, self._previous_global_step)
            is_lost = self.final_checkpoint_failed and self._stopping.poll()
            self._unsaved.settle("its checkpoint could not be written" if is_lost else None)
            self.local.end()
        self._time_log.write_timeline()
        self._shutdown.leave(reason, self._job_start_time)
        self.job.clock.close()
        self._stopping.close()
        self._close_files(60.0 if reason.is_complete and not self._stop.interrupted else self.options.run.grace_s / 4)

    def _close_files(self, timeout_s: float) -> None:
        self.local.close()
        self._training_log.close(timeout_s)
        self._evaluation.close(timeout_s)

    def _start(self) -> None:
        """Restore a checkpoint, join the job, and seek to this worker's position in the data."""
        exchange = self.exchange
        restored_step = self._checkpoints.restore(self._should_resume)
        self._evaluation.snapshot_initial_weights(restored_step or self._checkpoints.restored_global_step)
        has_joined = exchange.start(restored_step, lambda: self._stop.interrupted)
        (self._first_step,) = self._shard.agree(exchange.steps)
        exchange.counter.continue_at(self._first_step)
        self._checkpoints.take_over_backlog(has_joined)
        self._sent_bytes.start()
        self._simulation.start(self._checkpoints.simulated_times)
        exchange.resumption.started(resumed=self._should_resume and self._first_step > 0)
        if (self.job.local_rank if self.job.elastic else self.job.rank) == 0 and self._shard.index == 0:
            device_info = self.options.describe_devices(
                self.job, exchange.transport.describe_slots(exchange.flat.vector.device)
            )
            num_samples = self.local.samples_per_step
            self.directory.update_env_file(**device_info, samples_per_step=num_samples, steps=self.local.steps)
        self._evaluation.evaluate_initial_weights()
        self._stop_if_evaluation_aborted()
        self._time_log.start()
        self.local.record_to(self._recorder)
        self._update_steps()
        # A restarted worker that rejoins a running job has no evaluation to catch up on, because its peers kept going.
        is_resumed = self._first_step > 0 and (self._should_resume or not self._traits.rejoins)
        if is_resumed:
            self._evaluation.resume(self._global_step, self._checkpoints.consensus_error)
        # Check whether the run stopped before evaluating this step. Check before `_monitor.start`, which is a barrier:
        # after it, a faster peer could log that evaluation, and the workers would disagree on whether to run it.
        lacks_evaluation = is_resumed and self._evaluation.was_skipped_at(self._global_step)
        if self._monitor is not None:
            self._monitor.start(self._global_step)
        self.local.seek(max(0, self._global_step - exchange.counter.owed_steps))
        self.local.begin()
        self._evaluation.begin_training()
        eval_every = self.options.run.eval_every
        if isinstance(self.job.clock, AsynchronousClock) and 0 < eval_every < self.local.steps:
            eval_steps = range(eval_every, self.local.steps, eval_every)
            self._simultaneous_evaluation = SimultaneousEvaluation(
                self.job.clock,
                exchange,
                self._evaluation,
                self._sent_bytes,
                eval_steps,
                lambda local_metrics: self._training_log.write_during_step(self._global_step, local_metrics),
            )
        self._training_log.start(self._first_step)
        if lacks_evaluation:
            self._evaluation.check_early_stopping_locally(self._global_step)
            self._evaluate_and_log(should_evaluate=True)

    def _stop_if_evaluation_aborted(self) -> None:
        """Stop at this step if a shutdown aborted any worker's evaluation, so that resuming repeats the evaluation."""
        if self._evaluation.is_aborted_on_any_worker():
            self._stop.interrupted = True

    def _evaluate_final_local_model(self) -> dict[str, Any]:
        return self._evaluation.evaluate_local_model(min(self._position, self.local.steps), is_final=True)

    def _update_steps(self, is_checkpoint_due: bool = False) -> bool:
        """Update `_global_step` (the workers' mean step count), which schedules evaluations and checkpoints.

        Also update `_position`, which drives the learning rate and ends training. It is this worker's own step count
        with `train.stop=each`, and the global step otherwise.

        Returns:
            The first shard's `is_checkpoint_due`, which is sent along to save a collective in every step.
        """
        self._global_step, is_due = self._shard.agree(self.exchange.counter.job_step, is_checkpoint_due)
        self._position = self.exchange.steps if self.options.stop == "each" else self._global_step
        if self._position >= self.local.steps and self.job.rank == 0 and self.local.has_missed_event():
            self._position = self.local.steps - 1  # one more step, because only the main worker may act on the event
        if self._position >= self.local.steps and self._backlog.must_continue():
            self._position = self.local.steps - 1
        self.local.has_ended = self._position >= self.local.steps
        return bool(is_due)

    def _begin_step(self) -> None:
        if self._simultaneous_evaluation is not None:
            self._simultaneous_evaluation.before_step()
        for stream in self.local.streams:  # while it is this worker's turn in simulated time
            stream.begin_step()
        self.job.clock.begin_step(self.exchange.steps)
        if self.exchange.steps > self._first_step:  # the first step may compile, and has nothing to lose
            self._stop.step_begins()
        self._recorder.switch("compute")

    def _end_step(self) -> None:
        """Exchange weights. Then log, checkpoint and evaluate if they are due."""
        self.directory.check_still_ours()
        exchange = self.exchange
        run_options = self.options.run
        self.local.averaged_steps += 1
        self.job.clock.wait_for_turn()
        self._recorder.switch("exchange")
        self._checkpoints.consensus_error = self._evaluation.before_exchange()
        exchange_start = time.perf_counter()
        with self.local.profile.range("exchange"):
            exchange.step()
        self._backlog.end_step()
        self._time_log.end_step()
        self._training_log.record_exchange(time.perf_counter() - exchange_start)
        self._sent_bytes.share()
        self._previous_global_step = self._global_step

        def is_due(interval: int) -> bool:
            return interval > 0 and self._global_step // interval > self._previous_global_step // interval

        if run_options.checkpoint_every == "auto":
            should_save = self._update_steps(self._shard.index == 0 and self._timer.is_due())
            should_save &= self._position < self.local.steps  # the final checkpoint follows
        else:
            self._update_steps()
            should_save = is_due(run_options.checkpoint_every)
        should_evaluate = is_due(run_options.eval_every) and self._global_step < self.local.steps
        if should_evaluate and self._traits.steps_together:  # ignore eval steps skipped by a rejoin
            should_evaluate = self._global_step % run_options.eval_every == 0
        if self._simultaneous_evaluation is not None:
            should_evaluate = False
            if local_metrics := self._simultaneous_evaluation.after_step(self._global_step):
                self._training_log.write(self._global_step, local_metrics)
        self._evaluate_and_log(should_evaluate, should_save)

    def _evaluate_and_log(self, should_evaluate: bool, should_save: bool = False) -> None:
        run_options = self.options.run
        eval_step = self._global_step - self._global_step % (run_options.eval_every or 1)
        local_metrics = {}
        if should_evaluate or self._position >= self.local.steps:
            self._stop.step_ends()
            self._recorder.switch("evaluation")
        if self._position >= self.local.steps:
            local_metrics = self._evaluate_final_local_model()
        elif should_evaluate:
            local_metrics = self._evaluation.evaluate_local_model(eval_step, is_final=False)
        self._recorder.switch("other")
        if local_metrics or self.exchange.steps % run_options.log_every == 0:
            self._training_log.write(self._global_step, local_metrics)
        self._stop.step_ends()  # on a GPU, only reading the metrics has waited for the exchange
        self._checkpoints.warn_if_too_slow()
        has_saved = should_save and self._save_if_healthy()  # before the evaluation, which may transfer whole weights
        if should_evaluate or self._evaluation.is_pending:
            self._recorder.switch("evaluation")
        if should_evaluate:  # never true at the last step: the final model is evaluated separately
            self._evaluation.begin(eval_step)
            self._stop_if_evaluation_aborted()
        self._evaluation.poll()
        if self._monitor is not None:
            self._monitor.update(all_workers=should_evaluate)
        if has_saved:
            self._end_checkpoint()
        self._recorder.switch("other")

    def _save_if_healthy(self) -> bool:
        """Leave diverged weights to the exchange, because a recovery at this moment would change the result."""
        with self._recorder.during("checkpoint"), self._timer.pausing():
            if self._shard.any(not self.exchange.guard.is_healthy()):
                return False
            self._checkpoints.save(self._previous_global_step)
            return True

    def _end_checkpoint(self) -> None:
        run_options = self.options.run
        self._recorder.switch("checkpoint")
        # Another host may still be downloading the snapshot of the last evaluation, which this would overwrite.
        budget = self.exchange.publishing.budget
        (may_be_downloading,) = self._shard.agree(budget is not None and time.monotonic() < budget.downloads_end)
        if not (may_be_downloading and run_options.checkpoint_every == "auto"):
            with self._timer.pausing():
                self.exchange.resumption.checkpoint_is_due(self._global_step)
        self._timer.restart()
