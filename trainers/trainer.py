"""One worker's training loop: optimizer steps, weight averaging, logging, evaluation, checkpoints and shutdown."""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import math
import os
import time
from collections.abc import Sequence
from types import FrameType
from typing import Any, cast

import torch
from torch import nn

from gosgd import gossip
from gosgd.gossip.communication.membership.member import WorkerId
from gosgd.gossip.methods.balanced_sync.membership import StoppedError
from gosgd.gossip.methods.replication import Replication
from gosgd.gossip.runtime.health.recovery import DivergedError
from gosgd.gossip.runtime.job import Job
from gosgd.gossip.runtime.lifecycle.shutdown_timeout import MIN_WAIT_S
from gosgd.gossip.simulation.asynchronous_clock import AsynchronousClock
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers import tasks
from gosgd.trainers.checkpoints.personal_warm_start import load_initial_personal_layers
from gosgd.trainers.checkpoints.tensor_file import ShardWriters
from gosgd.trainers.config import RunConfig, get_method_traits, options
from gosgd.trainers.data.base import Data
from gosgd.trainers.evaluation.consensus_evaluation import ConsensusEvaluation
from gosgd.trainers.evaluation.sent_bytes import SentBytesCounter
from gosgd.trainers.evaluation.simultaneous_evaluation import SimultaneousEvaluation
from gosgd.trainers.job_shards import JobShards
from gosgd.trainers.local_step import regularizer_setup
from gosgd.trainers.local_step.balanced_step import BalancedTrainer
from gosgd.trainers.local_step.device_and_threads import choose_device, describe_devices
from gosgd.trainers.local_step.train_step import LocalTrainer, build_initial_model, worker_batches
from gosgd.trainers.replicated_trainer import ReplicatedTrainer, build_replication
from gosgd.trainers.run_data import load_worker_data
from gosgd.trainers.run_files import loggers
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.simulation import SimulatedTimeRecorder, create_clock
from gosgd.trainers.torch_settings.profiling import StepProfiler
from gosgd.trainers.worker_checkpoints import WorkerCheckpoints
from gosgd.utils.stop_signals import handle_stop_signals

_log = logging.getLogger("gosgd")
_LEAVE_TIMEOUT_STEPS = 4
"""On shutdown, a worker has this many step durations to hand its weights to a peer on its host."""
_LEAVE_GRACE_FRACTION = 1 / 3
"""Between hosts, it has this part of the remaining grace period. The rest is for writing the final model and logs."""


def _build_model(run: RunConfig, data: Data, job: Job, device: torch.device) -> tuple[nn.Module, Job]:
    """Build the initial model, and return it with `job`. With FSDP2, the returned job includes the process group."""
    if run.train.shard == 1:
        return build_initial_model(run, data, device), job
    from gosgd.trainers.local_step.model_sharding import (
        build_sharded_model,  # lazy, because importing FSDP2 takes a second
    )

    return build_sharded_model(run, data, job, device, get_method_traits(run))


def _build_exchange(
    run: RunConfig, modules: Sequence[nn.Module], job: Job, device: torch.device
) -> tuple[gossip.Exchange, Replication | None]:
    """Build the object that averages weights with other workers, and this worker's DDP group if it has one."""
    if run.train.replicate == 1:
        method_options = options(run.exchange, "method")
        return gossip.build(run.exchange.method, modules, job=job, seed=run.seed, **method_options), None
    replication = build_replication(run, modules, job, device)
    assert replication.exchange is not None, "only the first process is a `Worker`"
    return replication.exchange, replication


def _unique_restart_id(job_number: int, generation: int) -> int:
    """Return a number to mix into the sampler's seed, so that each restart of a worker draws a new sample order."""
    if generation == 0:
        return 0
    return generation + (max(0, job_number) << 16)


class Worker:
    """Runs one worker's training loop, from restoring a checkpoint to leaving the job.

    Args:
        job: rank, world size and device of this worker.
        resume: whether to resume from the newest checkpoint.

    Raises:
        UserError: the data, the model or another component cannot be built.
    """

    def __init__(self, run: RunConfig, directory: RunDirectory, job: Job, resume: bool) -> None:
        self.run = run
        self.directory = directory
        self.final_checkpoint_failed = False
        self._interrupted = False
        self._signal_time = math.inf
        self._diverged = False
        self._first_step = 0
        self._last_logged_step = 0
        self._last_logged_sent_bytes = 0
        self._global_step = 0
        self._previous_global_step = 0
        self._position = 0  # step that drives the learning rate schedule and ends training
        self._start_time = 0.0
        self._last_log_time = 0.0
        self._longest_exchange_s = 0.0

        device = choose_device(run, job)
        self.data = load_worker_data(run, directory, job, device)
        job = dataclasses.replace(job, clock=create_clock(run, job, device, self.data.batch_size))
        model, job = _build_model(run, self.data, job, device)
        regularizers = regularizer_setup.build(run, model, self.data)
        modules = regularizer_setup.exchanged_modules(run, model, regularizers)
        self.exchange, replication = _build_exchange(run, modules, job, device)
        self.job = job = self.exchange.job
        self._shard = shard = job.shard or Shard()
        self._prepare_exchange()
        rank = self.exchange.me.rank
        load_initial_personal_layers(run, model, self.exchange.flat, rank)
        # The restart count seeds the sampler, so all FSDP2 processes use process 0's value. Their own counts can differ
        # if the worker was killed during start-up.
        (generation,) = shard.agree(self.exchange.me.generation)
        sampler_id = WorkerId(rank, _unique_restart_id(directory.job_number(), generation))
        data_shards = JobShards(run, directory, self.exchange, self.data)
        data_shards.record()
        data_shards.pool_target_scale()
        batches = worker_batches(run, self.data, sampler_id, job.workers, shard.index)
        data_shards.sync_epoch_length(batches)
        profile = StepProfiler(
            None if shard.index else run.train.profile, directory.path / "profile" / f"worker-{rank}.pt.trace.json"
        )
        task = tasks.build(run.task, self.data)
        self.local: LocalTrainer
        if self.exchange.kind.divides_batches:
            balanced_sync = cast(gossip.BalancedSync, self.exchange)
            self.local = BalancedTrainer(
                balanced_sync, run, model, batches, self.data.batch_size, regularizers, profile, task
            )
            self.exchange.overlap(self.local.optimizer)
        elif replication is None:
            wrapped_model = self.exchange.wrap(model)
            self.local = LocalTrainer(run, wrapped_model, model, batches, device, regularizers, profile, task, shard)
            self.exchange.overlap(self.local.optimizer)
        else:
            replication.share((tuple(sampler_id), None if run.train.epochs is None else batches.job_epoch))
            self.local = ReplicatedTrainer(replication, run, model, batches, device, regularizers, profile, task)

        self._simulation = SimulatedTimeRecorder(self.exchange, directory)
        self._worker_hooks = self.exchange.coordination
        self._stopping = self._worker_hooks.stopping(lambda: self._interrupted, run.run.grace_s)
        writers = ShardWriters(shard, job.store(f"files-{shard.start}", own_replica=True) if shard.count > 1 else None)
        self._sent_bytes = SentBytesCounter(self.exchange)
        self._checkpoints = WorkerCheckpoints(run, directory, self.exchange, self.local, writers, self._sent_bytes)
        self._evaluation = ConsensusEvaluation(
            run,
            directory,
            self.exchange,
            self.local,
            self.data,
            data_shards.held_out_sets(),
            self._stopping,
            writers,
            self._sent_bytes,
        )
        self._simultaneous_evaluation: SimultaneousEvaluation | None = None
        self._monitor = self._evaluation.monitor
        metrics_path = directory.worker_folder(rank) / "metrics.jsonl"
        self._metrics_writer = loggers.open_metrics(metrics_path, run, directory, f"worker-{rank}", shard.index == 0)
        self._should_resume = self._worker_hooks.reads_checkpoint(resume, restarted=generation > 0)

    def _prepare_exchange(self) -> None:
        directory = self.directory
        exchange = self.exchange
        if not exchange.store_center_in(directory.snapshots) and self.job.rank == 0:
            backup_folder = directory.checkpoints / f"server-before-job-{directory.job_number()}"
            with contextlib.suppress(OSError):  # set aside old parameter server checkpoints, so none is resumed
                directory.snapshots.rename(backup_folder)
                _log.warning(
                    "the run resumes with an exchange.method that has no parameter server, so the server state of the"
                    " previous method is kept in %s; to continue from it, rename that folder to `server`",
                    backup_folder,
                )
        exchange.report_to(directory.add_notice)
        exchange.publish_regularly(False)  # snapshot the weights for the evaluating worker only when it needs them
        if exchange.options.trace != "off":
            exchange.record(directory.traces, exchange.options.trace == "updates", lambda: self._position)

    def interrupt(self, number: int, frame: FrameType | None) -> None:
        """Handle a stop signal: the worker finishes its current step, saves a checkpoint and leaves the job."""
        self._interrupted = True
        self._signal_time = min(self._signal_time, time.monotonic())
        for pid in self._shard.others:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def work(self) -> bool:
        """Train until the last step or a stop signal. The last worker to finish saves the averaged model.

        Returns:
            Whether the training is complete.
        """
        try:
            return self._train_and_leave()
        except DivergedError:
            self._close_files(self.run.run.grace_s / 4)
            raise
        finally:
            self._checkpoints.files.finish()

    def _train_and_leave(self) -> bool:
        handle_stop_signals(self.interrupt)
        self._start()
        job_start_time = self.job.started_at()  # the job's start time is unaffected by worker restarts
        is_complete = False
        step_failed = False
        try:
            is_complete = self._train()
        except RuntimeError as error:
            if not self._stopping.explains_failed_step():
                raise
            step_failed = True
            _log.warning("step %d was interrupted because another worker has stopped: %s", self.exchange.steps, error)
        if not is_complete:
            self.job.clock.close()  # simulated clocks make workers take turns; let them checkpoint in parallel
        self._evaluation.end_training()
        self._save_final_state(step_failed)
        if not step_failed:
            self.local.end()
        if self._worker_hooks.can_leave(is_complete):
            self._leave(job_start_time)
        else:
            self.exchange.abandon()
        self.job.clock.close()
        self._stopping.close()
        self._close_files(60.0 if is_complete and not self._interrupted else self.run.run.grace_s / 4)
        return is_complete

    def _close_files(self, timeout_s: float) -> None:
        self.local.batches.close()
        self._metrics_writer.close(timeout_s)
        self._evaluation.close(timeout_s)

    def _can_save_weights(self) -> bool:
        """Return whether the weights are safe to checkpoint. If they have diverged, first try to fetch healthy ones."""
        return not self._shard.any(not self.exchange.check_weights())

    def _start(self) -> None:
        """Restore a checkpoint, join the job, and seek to this worker's position in the data."""
        exchange = self.exchange
        restored_step = self._checkpoints.restore(self._should_resume)
        self._evaluation.snapshot_initial_weights(restored_step)
        exchange.start(restored_step, lambda: self._interrupted)
        (self._first_step,) = self._shard.agree(exchange.steps)
        exchange.continue_at(self._first_step)
        self._sent_bytes.start()
        self._simulation.start(self._checkpoints.simulated_times)
        self._last_logged_step = self._first_step
        self._worker_hooks.started(resumed=self._should_resume and self._first_step > 0)
        if (self.job.local_rank if self.job.elastic else self.job.rank) == 0 and self._shard.index == 0:
            device_info = describe_devices(self.run, self.job, exchange.memory_in_use)
            num_samples = self.local.samples_per_step
            self.directory.update_env_file(**device_info, samples_per_step=num_samples, steps=self.local.steps)
        self._evaluation.evaluate_initial_weights()
        self._stop_if_evaluation_aborted()
        self._global_step = self._read_global_step()
        # A restarted worker that rejoins a running job has no evaluation to catch up on, because its peers kept going.
        is_resumed = self._first_step > 0 and (self._should_resume or not self._worker_hooks.rejoins)
        if is_resumed:
            self._evaluation.resume(self._global_step, self._checkpoints.consensus_error)
        # Check whether the run stopped before evaluating this step. Check before `_monitor.start`, which is a barrier:
        # after it, a faster peer could log that evaluation, and the workers would disagree on whether to run it.
        lacks_evaluation = is_resumed and self._evaluation.was_skipped_at(self._global_step)
        if self._monitor is not None:
            self._monitor.start(self._global_step)
        self.local.batches.join(self._global_step * self.run.train.grad_accum_steps)
        self.local.begin()
        self._evaluation.begin_training()
        eval_every = self.run.run.eval_every
        if isinstance(self.job.clock, AsynchronousClock) and 0 < eval_every < self.local.steps:
            eval_steps = range(eval_every, self.local.steps, eval_every)
            self._simultaneous_evaluation = SimultaneousEvaluation(
                self.job.clock,
                exchange,
                self._evaluation,
                self._sent_bytes,
                eval_steps,
                self._write_metrics_during_step,
            )
        self._start_time = time.monotonic()
        self._last_log_time = self._start_time
        if lacks_evaluation:
            self._evaluation.check_early_stopping_locally(self._global_step)
            self._evaluate_and_log(should_evaluate=True)

    def _stop_if_evaluation_aborted(self) -> None:
        """Stop at this step if a shutdown aborted any worker's evaluation, so that resuming repeats the evaluation."""
        if self._evaluation.is_aborted_on_any_worker():
            self._interrupted = True

    def _train(self) -> bool:
        """Take steps until the last one, early stopping or a signal. Return whether the training is complete."""
        while self._position < self.local.steps:
            if self._monitor is not None and self._monitor.stops:
                break
            if self._stopping.stops_before(self.exchange.steps + 1):
                return False
            try:
                self._step()
            except StoppedError:  # stopped while waiting for peers; the state of the last completed step is intact
                return self.exchange.steps >= self.local.steps
        # The last step normally evaluates this worker's model. Do it here if training stopped early or took no steps.
        if local_metrics := self._evaluate_final_local_model():
            self._write_metrics(self.exchange.steps, **local_metrics)
        return True

    def _evaluate_final_local_model(self) -> dict[str, Any]:
        return self._evaluation.evaluate_local_model(min(self._position, self.local.steps), is_final=True)

    def _save_final_state(self, step_failed: bool) -> None:
        """Write the metrics and the checkpoint of the last step. The weights after a failed step are not saved."""
        steps = self.exchange.steps
        checkpoint_files = self._checkpoints.files
        self.local.profile.end()
        self._simulation.write_timeline()
        if not (step_failed and self.run.train.processes > 1):  # after a failure, reducing the metrics could deadlock
            self._write_metrics(steps)
        checkpoint_files.finish()
        (needs_checkpoint,) = self._shard.agree(steps not in (self._first_step, checkpoint_files.saved))
        if needs_checkpoint and not step_failed and self._can_save_weights():
            self._checkpoints.save(self._previous_global_step, wait=True)
            self.final_checkpoint_failed = checkpoint_files.saved != steps

    def _read_global_step(self) -> int:
        """Return the global step (the workers' mean step count), which schedules evaluations and checkpoints.

        Also update `_position`, which drives the learning rate and ends training. It is this worker's own step count
        with `train.stop=each`, and the global step otherwise.
        """
        (global_step,) = self._shard.agree(self.exchange.job_step)
        self._position = self.exchange.steps if self.run.train.stop == "each" else global_step
        return global_step

    def _step(self) -> None:
        """Take a local step and exchange weights. Then log, evaluate and checkpoint if they are due."""
        exchange = self.exchange
        run_options = self.run.run
        if self._simultaneous_evaluation is not None:
            self._simultaneous_evaluation.before_step()
        self.job.clock.begin_step(exchange.steps)
        self.local.step(self._position)
        self.local.averaged_steps += 1
        self.job.clock.wait_for_turn()
        self._checkpoints.consensus_error = self._evaluation.before_exchange()
        exchange_start = time.perf_counter()
        with self.local.profile.range("exchange"):
            exchange.step()
        self._longest_exchange_s = max(self._longest_exchange_s, time.perf_counter() - exchange_start)
        self._sent_bytes.share()
        self._previous_global_step = self._global_step
        self._global_step = self._read_global_step()

        def is_due(interval: int) -> bool:
            return interval > 0 and self._global_step // interval > self._previous_global_step // interval

        should_evaluate = is_due(run_options.eval_every) and self._global_step < self.local.steps
        if should_evaluate and self._worker_hooks.steps_together:  # ignore eval steps skipped by a rejoin
            should_evaluate = self._global_step % run_options.eval_every == 0
        if self._simultaneous_evaluation is not None:
            should_evaluate = False
            if local_metrics := self._simultaneous_evaluation.after_step(self._global_step):
                self._write_metrics(exchange.steps, **local_metrics)
        self._evaluate_and_log(should_evaluate)
        if is_due(run_options.checkpoint_every) and self._can_save_weights():
            self._worker_hooks.checkpoint_is_due(self._global_step)
            self._checkpoints.save(self._previous_global_step)

    def _evaluate_and_log(self, should_evaluate: bool) -> None:
        run_options = self.run.run
        eval_step = self._global_step - self._global_step % (run_options.eval_every or 1)
        local_metrics = {}
        if self._position >= self.local.steps:
            local_metrics = self._evaluate_final_local_model()
        elif should_evaluate:
            local_metrics = self._evaluation.evaluate_local_model(eval_step, is_final=False)
        if local_metrics or self.exchange.steps % run_options.log_every == 0:
            self._write_metrics(self.exchange.steps, **local_metrics)
        if should_evaluate:  # never true at the last step: the final model is evaluated separately
            self._evaluation.begin(eval_step)
            self._stop_if_evaluation_aborted()
        self._evaluation.poll()
        if self._monitor is not None:
            self._monitor.update(all_workers=should_evaluate)

    def _write_metrics(self, step: int, **local_metrics: float) -> None:
        now = time.monotonic()
        averaged_steps = self.local.averaged_steps
        metrics: dict[str, Any] = self.local.figures()
        # With `balanced_sync`, a very slow worker may be assigned no samples but still takes steps.
        has_new_steps = metrics["samples"] or (step != self._last_logged_step and self._worker_hooks.divides_batches)
        if not has_new_steps and not local_metrics:
            return
        if metrics["samples"] and self._last_logged_step == self._first_step:
            metrics["averaged_steps"] = averaged_steps  # the previous line, if any, is from another process
        self._last_logged_step = step
        num_samples = metrics.pop("samples")
        metrics["seconds"] = now - self._last_log_time
        metrics["samples_per_second"] = num_samples / max(metrics["seconds"], 1e-9)
        self._write_line(step, metrics | local_metrics)
        self._last_log_time = now

    def _write_metrics_during_step(self, local_metrics: dict[str, Any]) -> None:
        """Log an evaluation of the last completed step. The training averages already include the current one."""
        self._write_line(self.exchange.steps, {"seconds": 0.0} | local_metrics)

    def _write_line(self, step: int, metrics: dict[str, Any]) -> None:
        metrics["job_step"] = self._global_step
        metrics["learning_rate"] = self.local.optimizer.param_groups[0]["lr"]
        metrics["exchange"] = stats = self.exchange.stats() | {"longest_ms": 1e3 * self._longest_exchange_s}
        if (sent_bytes := stats.get("sent_bytes")) is not None:
            sent_bytes = stats["sent_bytes"] = round(self._shard.sum(sent_bytes)[0])
            metrics["new_sent_bytes"] = sent_bytes - self._last_logged_sent_bytes
            self._last_logged_sent_bytes = sent_bytes
            metrics["total_sent_bytes"] = self._sent_bytes.worker_total()
        stats.pop("consensus_estimate", None)  # this estimate of the workers' weight spread can be 1000x too high
        if "message_distance" in stats:  # squared distance between received and own weights; sum over FSDP2 shards
            distance = stats["message_distance"]
            num_missing, total_distance = self._shard.sum(distance is None, distance or 0.0)
            stats["message_distance"] = None if num_missing else total_distance
        self._longest_exchange_s = 0.0
        if not self._diverged and not math.isfinite(metrics.get("loss", 0.0)) and not stats.get("recoveries"):
            self._diverged = True
            _log.warning(
                "the loss is %s at step %d: training has diverged; lower optimizer.lr or set train.clip",
                metrics["loss"],
                step,
            )
        if self._checkpoints.files.failures:
            metrics["checkpoints_failed"] = self._checkpoints.files.failures
        self._metrics_writer.write(step, metrics | self._simulation.worker_time_metrics())

    def _timeout_after_signal_s(self) -> float:
        now, grace_s = time.monotonic(), self.run.run.grace_s
        step_s = (now - self._start_time) / max(1, self.exchange.steps - self._first_step)
        timeout_s = min(grace_s / 2, max(MIN_WAIT_S, _LEAVE_TIMEOUT_STEPS * step_s))
        if self.job.hosts is None:
            return timeout_s
        # Step times say nothing about the link, and another host cannot read a message after its sender has exited.
        remaining_s = grace_s - max(0.0, now - self._signal_time)
        return max(timeout_s, _LEAVE_GRACE_FRACTION * remaining_s)

    def _leave(self, job_start_time: float) -> None:
        """Take part in the final weight averaging and leave the job. The last worker to leave saves the final model."""
        exchange = self.exchange
        (interrupted,) = self._shard.agree(self._interrupted)
        timeout_s = self._timeout_after_signal_s() if interrupted else 60.0
        personal_layers = self._checkpoints.personal
        if personal_layers is not None:
            personal_layers.save_final()
        self._sent_bytes.share()
        self._evaluation.publish_last_weights()
        all_finished = self._position >= self.local.steps or (
            self._monitor is not None and self._monitor.stops_together
        )
        self._sent_bytes.gather(all_workers=all_finished or exchange.collective)
        if not interrupted:
            self._evaluation.request_final_snapshots(lambda: self._interrupted)
        is_last_worker = exchange.evaluate_and_leave(
            self._evaluation.evaluate_final_sharded, all_finished, timeout_s, not interrupted
        )
        if is_last_worker:
            if personal_layers is not None:
                personal_layers.load_from_worker_0()
            try:
                self._evaluation.finish(job_start_time, bool(interrupted))
            except OSError as error:  # a full disk, or held-out data that cannot be read
                _log.error(
                    "the folder final/ is incomplete; the checkpoint of step %d is saved: %s",
                    self._checkpoints.files.saved,
                    error,
                )
            except Exception:  # an error in the user's task or test data, or out of memory
                self._worker_hooks.final_model_failed()
                raise
        else:
            self._evaluation.serve_final_snapshot()
        self._shard.agree(0)  # barrier: all shards must finish before any frees the job's shared resources
        exchange.release(is_last_worker)
