"""Training loop of one worker: steps, exchange, metrics, evaluation, checkpoints, and leaving the job."""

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
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers import tasks
from gosgd.trainers.checkpoints.personal_warm_start import load_initial_personal_layers
from gosgd.trainers.checkpoints.tensor_file import Writers
from gosgd.trainers.config import RunConfig, method_kind_of_run, options
from gosgd.trainers.data.base import Data
from gosgd.trainers.evaluation.consensus_evaluation import ConsensusEvaluation
from gosgd.trainers.job_shards import JobShards
from gosgd.trainers.local_step import regularizer_setup
from gosgd.trainers.local_step.balanced_step import BalancedTrainer
from gosgd.trainers.local_step.device_and_threads import choose_device, describe_devices
from gosgd.trainers.local_step.train_step import LocalTrainer, initial_model, worker_batches
from gosgd.trainers.replicated_trainer import ReplicatedTrainer, replicate
from gosgd.trainers.run_data import data_of_worker
from gosgd.trainers.run_files import loggers
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.simulation import SimulationRecords, clock_of
from gosgd.trainers.torch_settings.profiling import Profile
from gosgd.trainers.worker_checkpoints import WorkerCheckpoints
from gosgd.utils.stop_signals import handle_stop_signals

_log = logging.getLogger("gosgd")
_PATIENCE_S = 1.0
_PATIENCE_STEPS = 4
"""Time that an interrupted worker waits for others to receive its mass; the longer of the two applies."""


def _build_model(run: RunConfig, data: Data, job: Job, device: torch.device) -> tuple[nn.Module, Job]:
    """Build the initial model. For a sharded worker, also return the job with its process group."""
    if run.train.shard == 1:
        return initial_model(run, data, device), job
    from gosgd.trainers.local_step.model_sharding import sharded_model  # the import of FSDP2 takes a second

    return sharded_model(run, data, job, device, method_kind_of_run(run))


def _build_exchange(
    run: RunConfig, modules: Sequence[nn.Module], job: Job, device: torch.device
) -> tuple[gossip.Exchange, Replication | None]:
    """Build the exchange. With `train.replicate`, also return what connects it with the other processes."""
    if run.train.replicate == 1:
        method_options = options(run.exchange, "method")
        return gossip.build(run.exchange.method, modules, job=job, seed=run.seed, **method_options), None
    replication = replicate(run, modules, job, device)
    assert replication.exchange is not None, "only the first process is a `Worker`"
    return replication.exchange, replication


def _incarnation(job_number: int, generation: int) -> int:
    """Return a number that gives every restarted process of a rank other samples, in all jobs of a run."""
    if generation == 0:
        return 0
    return generation + (max(0, job_number) << 16)


class Worker:
    """One worker of a run.

    Args:
        job: rank, world size and device of this worker.
        resume: whether to resume from the newest checkpoint.

    Attributes:
        unsaved: whether the last checkpoint could not be written.

    Raises:
        UserError: the data, the model or another component cannot be built.
    """

    def __init__(self, run: RunConfig, directory: RunDirectory, job: Job, resume: bool) -> None:
        self.run = run
        self.directory = directory
        self.unsaved = False
        self._interrupted = False
        self._diverged = False
        self._first_step = 0
        self._logged_step = 0
        self._logged_bytes = 0
        self._job_step = 0
        self._last_job_step = 0
        self._position = 0
        self._start_time = 0.0
        self._last_log_time = 0.0
        self._longest_exchange_s = 0.0

        device = choose_device(run, job)
        self.data = data_of_worker(run, directory, job, device)
        job = dataclasses.replace(job, clock=clock_of(run, job, device, self.data.batch_size))
        model, job = _build_model(run, self.data, job, device)
        regularizers = regularizer_setup.build(run, model, self.data)
        modules = regularizer_setup.exchanged_modules(run, model, regularizers)
        self.exchange, replication = _build_exchange(run, modules, job, device)
        self.job = job = self.exchange.job
        self._shard = shard = job.shard or Shard()
        self._prepare_exchange()
        rank = self.exchange.me.rank
        load_initial_personal_layers(run, model, self.exchange.flat, rank)
        # If a replica was killed while it started, not all of its processes have joined the job equally often.
        (generation,) = shard.agree(self.exchange.me.generation)
        reader = WorkerId(rank, _incarnation(directory.job_number(), generation))
        data_shards = JobShards(run, directory, self.exchange, self.data)
        data_shards.record()
        data_shards.pool_target_scale()
        batches = worker_batches(run, self.data, reader, job.workers, shard.index)
        data_shards.agree_on_epoch(batches)
        profile = Profile(
            None if shard.index else run.train.profile, directory.path / "profile" / f"worker-{rank}.pt.trace.json"
        )
        task = tasks.build(run.task, self.data)
        self.local: LocalTrainer
        if self.exchange.kind.divides_batches:
            balanced = cast(gossip.BalancedSync, self.exchange)
            self.local = BalancedTrainer(
                balanced, run, model, batches, self.data.batch_size, regularizers, profile, task
            )
            self.exchange.overlap(self.local.optimizer)
        elif replication is None:
            wrapped = self.exchange.wrap(model)
            self.local = LocalTrainer(run, wrapped, model, batches, device, regularizers, profile, task, shard)
            self.exchange.overlap(self.local.optimizer)
        else:
            replication.share((tuple(reader), None if run.train.epochs is None else batches.job_epoch))
            self.local = ReplicatedTrainer(replication, run, model, batches, device, regularizers, profile, task)

        self._simulation = SimulationRecords(self.exchange, directory)
        self._worker_hooks = self.exchange.coordination
        self._stopping = self._worker_hooks.stopping(lambda: self._interrupted, run.run.grace_s)
        writers = Writers(shard, job.store(f"files-{shard.start}", own_replica=True) if shard.count > 1 else None)
        self._checkpoints = WorkerCheckpoints(run, directory, self.exchange, self.local, writers)
        self._evaluation = ConsensusEvaluation(
            run, directory, self.exchange, self.local, self.data, data_shards.held_out_sets(), self._stopping, writers
        )
        self._monitor = self._evaluation.monitor
        path = directory.worker_folder(rank) / "metrics.jsonl"
        self._metrics = loggers.open_metrics(path, run, directory, f"worker-{rank}", shard.index == 0)
        self._resume = self._worker_hooks.reads_checkpoint(resume, restarted=generation > 0)

    def _prepare_exchange(self) -> None:
        directory = self.directory
        exchange = self.exchange
        if not exchange.store_center_in(directory.snapshots) and self.job.rank == 0:
            kept = directory.checkpoints / f"server-before-job-{directory.job_number()}"
            with contextlib.suppress(OSError):  # otherwise a later job would continue from these snapshots
                directory.snapshots.rename(kept)
                _log.warning(
                    "the run resumes with an exchange.method that has no parameter server, so the server state of the"
                    " previous method is kept in %s; to continue from it, rename that folder to `server`",
                    kept,
                )
        exchange.report_to(directory.add_notice)
        exchange.publish_regularly(False)  # all workers publish for each evaluation
        if exchange.options.trace != "off":
            exchange.record(directory.traces, exchange.options.trace == "updates", lambda: self._position)

    def interrupt(self, number: int, frame: FrameType | None) -> None:
        """Handle a stop signal: the worker finishes its current step, saves a checkpoint and leaves the job."""
        self._interrupted = True
        for process in self._shard.others:
            with contextlib.suppress(ProcessLookupError):
                os.kill(process, number)

    def work(self) -> bool:
        """Train until the last step or a stop signal, then leave the job; the last worker writes the consensus model.

        Returns:
            Whether the training is complete.
        """
        try:
            return self._work()
        except DivergedError:
            self._close_files(self.run.run.grace_s / 4)
            raise
        finally:
            self._checkpoints.files.finish()

    def _work(self) -> bool:
        handle_stop_signals(self.interrupt)
        self._start()
        job_start_time = self.job.started_at()  # earlier than this worker's if it was restarted
        complete = False
        failed = False
        try:
            complete = self._train()
        except RuntimeError as error:
            if not self._stopping.explains_failed_step():
                raise
            failed = True
            _log.warning("step %d was interrupted because another worker has stopped: %s", self.exchange.steps, error)
        if not complete:
            self.job.clock.close()  # the workers save in parallel, within the grace period
        self._evaluation.end_training()
        self._save_last_steps(failed)
        if not failed:
            self.local.end()
        if self._worker_hooks.can_leave(complete):
            self._leave(job_start_time)
        else:
            self.exchange.abandon()
        self.job.clock.close()
        self._stopping.close()
        self._close_files(60.0 if complete and not self._interrupted else self.run.run.grace_s / 4)
        return complete

    def _close_files(self, timeout_s: float) -> None:
        self.local.batches.close()
        self._metrics.close(timeout_s)
        self._evaluation.close(timeout_s)

    def _has_good_weights(self) -> bool:
        """Return whether the weights may be saved. A worker whose weights have diverged recovers first."""
        return not self._shard.any(not self.exchange.check_weights())

    def _start(self) -> None:
        """Restore a checkpoint, join the job, and find this worker's place in the data."""
        exchange = self.exchange
        steps = self._checkpoints.restore(self._resume)
        self._evaluation.keep_initial_weights(steps)
        exchange.start(steps, lambda: self._interrupted)
        (self._first_step,) = self._shard.agree(exchange.steps)
        exchange.continue_at(self._first_step)
        self._simulation.start(self._checkpoints.simulated_times)
        self._logged_step = self._first_step
        self._worker_hooks.started(resumed=self._resume and self._first_step > 0)
        if (self.job.local_rank if self.job.elastic else self.job.rank) == 0 and self._shard.index == 0:
            devices = describe_devices(self.run, self.job, exchange.memory_in_use)
            samples = self.local.samples_per_step
            self.directory.add_to_environment(**devices, samples_per_step=samples, steps=self.local.steps)
        self._evaluation.evaluate_initial_weights()
        self._stop_if_evaluation_aborted()
        self._job_step = self._read_job_step()
        # A worker that rejoins a running job has no part in its earlier evaluations.
        is_resumed = self._first_step > 0 and (self._resume or not self._worker_hooks.rejoins)
        if is_resumed:
            self._evaluation.resume(self._job_step)
        # Before the monitor reads the evaluations, because a faster worker may add the missing one meanwhile.
        lacks_evaluation = is_resumed and self._evaluation.is_missing(self._job_step)
        if self._monitor is not None:
            self._monitor.start(self._job_step)
        self.local.batches.join(self._job_step * self.run.train.grad_accum_steps)
        self.local.begin()
        self._start_time = time.monotonic()
        self._last_log_time = self._start_time
        if lacks_evaluation:
            self._evaluation.check_patience_alone(self._job_step)
            self._evaluate_and_log(is_evaluated=True)

    def _stop_if_evaluation_aborted(self) -> None:
        """Take no further step, even if the stop request has yet to arrive, so that the resumed job can evaluate."""
        if self._evaluation.is_aborted_in_lockstep():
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
            except StoppedError:  # it has waited for other workers, and has the state of its last step
                return self.exchange.steps >= self.local.steps
        # An early stop, or a resume after the last step, has not evaluated the final local model yet.
        if own_metrics := self._evaluate_final_local_model():
            self._write_metrics(self.exchange.steps, **own_metrics)
        return True

    def _evaluate_final_local_model(self) -> dict[str, Any]:
        return self._evaluation.of_local_model(min(self._position, self.local.steps), is_final=True)

    def _save_last_steps(self, failed: bool) -> None:
        """Write the metrics and the checkpoint of the last step. The weights after a failed step are not saved."""
        steps = self.exchange.steps
        files = self._checkpoints.files
        self.local.profile.end()
        self._simulation.write_timeline()
        if not (failed and self.run.train.processes > 1):  # its processes may be at different operations
            self._write_metrics(steps)
        files.finish()
        (unsaved,) = self._shard.agree(steps not in (self._first_step, files.saved))
        if unsaved and not failed and self._has_good_weights():
            self._checkpoints.save(self._last_job_step, wait=True)
            self.unsaved = files.saved != steps

    def _read_job_step(self) -> int:
        """Read the position of the job, which determines evaluations and checkpoints.

        It also determines the learning rate and the end of the training, unless each worker makes its own steps.
        """
        (job_step,) = self._shard.agree(self.exchange.job_step)
        self._position = self.exchange.steps if self.run.train.stop == "each" else job_step
        return job_step

    def _step(self) -> None:
        """Make a local step and exchange. Then write the metrics, evaluate and save if these are due."""
        exchange = self.exchange
        run = self.run.run
        self.job.clock.begin_step(exchange.steps)
        self.local.step(self._position)
        self.job.clock.wait_for_turn()
        self._evaluation.before_exchange()
        before = time.perf_counter()
        with self.local.profile.range("exchange"):
            exchange.step()
        self._longest_exchange_s = max(self._longest_exchange_s, time.perf_counter() - before)
        self._last_job_step = self._job_step
        self._job_step = self._read_job_step()

        def due(every: int) -> bool:
            return every > 0 and self._job_step // every > self._last_job_step // every

        is_evaluated = due(run.eval_every) and self._job_step < self.local.steps
        if is_evaluated and self._worker_hooks.steps_together:  # a worker that rejoins has skipped steps
            is_evaluated = self._job_step % run.eval_every == 0
        self._evaluate_and_log(is_evaluated)
        if due(run.checkpoint_every) and self._has_good_weights():
            self._worker_hooks.checkpoint_is_due(self._job_step)
            self._checkpoints.save(self._last_job_step)

    def _evaluate_and_log(self, is_evaluated: bool) -> None:
        run = self.run.run
        eval_step = self._job_step - self._job_step % (run.eval_every or 1)
        own_metrics = {}
        if self._position >= self.local.steps:
            own_metrics = self._evaluate_final_local_model()
        elif is_evaluated:
            own_metrics = self._evaluation.of_local_model(eval_step, is_final=False)
        if own_metrics or self.exchange.steps % run.log_every == 0:
            self._write_metrics(self.exchange.steps, **own_metrics)
        if is_evaluated:  # the last worker evaluates the final model
            self._evaluation.begin(eval_step)
            self._stop_if_evaluation_aborted()
        self._evaluation.poll()
        if self._monitor is not None:
            self._monitor.update(all_workers=is_evaluated)

    def _write_metrics(self, step: int, **own_metrics: float) -> None:
        now = time.monotonic()
        figures: dict[str, Any] = self.local.figures()
        # A worker that is too slow for a part of a common batch makes steps without samples.
        has_new_steps = figures["samples"] or (step != self._logged_step and self._worker_hooks.divides_batches)
        if not has_new_steps and not own_metrics:
            return
        self._logged_step = step
        samples = figures.pop("samples")
        figures["seconds"] = now - self._last_log_time
        figures["samples_per_second"] = samples / max(figures["seconds"], 1e-9)
        figures["job_step"] = self._job_step
        figures["learning_rate"] = self.local.optimizer.param_groups[0]["lr"]
        figures["exchange"] = stats = self.exchange.stats() | {"longest_ms": 1e3 * self._longest_exchange_s}
        if (sent := stats.get("sent_bytes")) is not None:
            # The count begins again in every process, but its increases add up over restarts.
            sent = stats["sent_bytes"] = round(self._shard.sum(sent)[0])
            figures["new_sent_bytes"] = sent - self._logged_bytes
            self._logged_bytes = sent
        stats.pop("consensus_estimate", None)  # it can be a thousand times the error that an evaluation measures
        if "message_distance" in stats:  # each process of this worker has measured its own part of the weights
            distance = stats["message_distance"]
            missing, total = self._shard.sum(distance is None, distance or 0.0)
            stats["message_distance"] = None if missing else total
        self._longest_exchange_s = 0.0
        if not self._diverged and not math.isfinite(figures.get("loss", 0.0)) and not stats.get("recoveries"):
            self._diverged = True
            _log.warning(
                "the loss is %s at step %d: training has diverged; lower optimizer.lr or set train.clip",
                figures["loss"],
                step,
            )
        if self._checkpoints.files.failures:
            figures["checkpoints_failed"] = self._checkpoints.files.failures
        self._metrics.write(step, figures | own_metrics | self._simulation.of_worker())
        self._last_log_time = now

    def _leave(self, job_start_time: float) -> None:
        """Leave the job; the last worker writes the consensus model."""
        exchange = self.exchange
        patience = 60.0
        (interrupted,) = self._shard.agree(self._interrupted)
        if interrupted:
            step_s = (time.monotonic() - self._start_time) / max(1, exchange.steps - self._first_step)
            patience = min(self.run.run.grace_s / 2, max(_PATIENCE_S, _PATIENCE_STEPS * step_s))
        personal = self._checkpoints.personal
        if personal is not None:
            personal.save_final()
        exchange.publish()
        all_leave = self._position >= self.local.steps or (self._monitor is not None and self._monitor.stops_together)
        last = exchange.evaluate_and_leave(
            self._evaluation.evaluate_final_sharded, all_leave, patience, not interrupted
        )
        if last:
            if personal is not None:
                personal.take_those_of_worker_0()
            try:
                self._evaluation.finish(job_start_time, bool(interrupted))
            except OSError as error:  # a full disk, or held-out data that cannot be read
                _log.error(
                    "the folder final/ is incomplete; the checkpoint of step %d is saved: %s",
                    self._checkpoints.files.saved,
                    error,
                )
            except Exception:  # in the user's task or test data, or a lack of memory
                self._worker_hooks.final_model_failed()
                raise
        self._shard.agree(0)  # the job is over for all shards, or for none
        exchange.release(last)
