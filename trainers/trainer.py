"""Training loop of one worker: steps, exchange, metrics, evaluation, checkpoints, and leaving the job."""

from __future__ import annotations

import contextlib
import logging
import math
import os
import time
from types import FrameType
from typing import Any

from gosgd import gossip
from gosgd.configs.errors import UserError
from gosgd.configs.stop_signals import handle_stop_signals
from gosgd.gossip.job import Job
from gosgd.gossip.membership.member import Member
from gosgd.gossip.methods import METHODS
from gosgd.gossip.methods.collective import Collective
from gosgd.gossip.methods.server_based import ServerBased
from gosgd.gossip.sharded_replicas import Shard
from gosgd.trainers import data as datasets
from gosgd.trainers import loggers, regularizer_setup, tasks
from gosgd.trainers.checkpoints.save_restore import WorkerCheckpoints
from gosgd.trainers.checkpoints.tensor_file import Writers
from gosgd.trainers.config import Run, options
from gosgd.trainers.consensus_evaluation import ConsensusEvaluation
from gosgd.trainers.device_and_threads import choose_device, describe_devices
from gosgd.trainers.profiling import Profile
from gosgd.trainers.run_directory import RunDirectory
from gosgd.trainers.stop_barrier import StopBarrier
from gosgd.trainers.train_step import LocalTrainer, initial_model, worker_batches

_log = logging.getLogger("gosgd")
_PATIENCE_S = 1.0
_PATIENCE_STEPS = 4
"""Time that an interrupted worker waits for others to receive its mass; the longer of the two applies."""


class Worker:
    """One worker of a run.

    Args:
        run: configuration.
        directory: run directory.
        job: rank, world size and device of this worker.
        resume: whether to resume from the newest checkpoint.

    Attributes:
        unsaved: whether the last checkpoint could not be written.

    Raises:
        UserError: the data, the model or another component cannot be built.
    """

    def __init__(self, run: Run, directory: RunDirectory, job: Job, resume: bool) -> None:
        device = choose_device(run, job)
        self.data = datasets.build(run.data, device=device)
        if job.shard is None:
            model = initial_model(run, self.data, device)
        else:
            from gosgd.trainers.model_sharding import sharded_model  # the import of FSDP2 takes a second

            method = METHODS.get(run.exchange.method)
            collective = method.variant(method.Options.of(**options(run.exchange, "method"))).collective
            model, job = sharded_model(run, self.data, job, device, collective)
        self.run, self.directory, self.job = run, directory, job
        self._shard = shard = job.shard or Shard()
        regularizers = regularizer_setup.build(run, model, self.data)
        exchanged = regularizer_setup.exchanged_modules(run, model, regularizers)
        self.exchange = gossip.build(
            run.exchange.method, exchanged, job=job, seed=run.seed, **options(run.exchange, "method")
        )
        if isinstance(self.exchange, ServerBased):
            self.exchange.folder = directory.snapshots
        elif job.rank == 0:
            kept = directory.checkpoints / f"server-before-job-{directory.job_number()}"
            with contextlib.suppress(OSError):  # otherwise a later job would continue from them
                directory.snapshots.rename(kept)
                _log.warning("w~ of the earlier method is kept in %s; to continue from it, rename it to server", kept)
        if (trace := getattr(run.exchange, "trace", "off")) != "off":
            self.exchange.record(directory.traces, trace == "updates", lambda: self._position)
        rank = self.exchange.me.rank
        # If a replica was killed while it started, not all of its processes have joined the job equally often.
        (generation,) = shard.agree(self.exchange.me.generation)
        # Restarts in different jobs of a run read other samples, too.
        incarnation = generation and generation + (max(0, directory.job_number()) << 16)
        batches = worker_batches(run, self.data, Member(rank, incarnation), job.workers, shard.index)
        profile = Profile(
            None if shard.index else run.train.profile, directory.path / "profile" / f"worker-{rank}.pt.trace.json"
        )
        task = tasks.build(run.task, self.data)
        self.local = LocalTrainer(
            run, self.exchange.wrap(model), model, batches, device, regularizers, profile, task, shard
        )
        self.exchange.overlap(self.local.optimizer)
        self._barrier: StopBarrier | None = None
        if self.exchange.collective and job.workers > 1:
            process, processes = rank * shard.count + shard.index, job.workers * shard.count
            self._barrier = StopBarrier(job.store("stop"), process, processes, run.run.grace_s / 2)
        writers = Writers(shard, job.store(f"files-{shard.start}", own_replica=True) if shard.count > 1 else None)
        self._checkpoints = WorkerCheckpoints(run, directory, self.exchange, self.local, writers)
        self._evaluation = ConsensusEvaluation(
            run, directory, self.exchange, self.local, self.data, self._stopping, writers
        )
        path = directory.worker_folder(rank) / "metrics.jsonl"
        self._metrics = loggers.open_metrics(path, run, directory, f"worker-{rank}", shard.index == 0)
        self._interrupted = self._diverged = self.unsaved = False
        self._resume = resume if generation == 0 else not self.exchange.rejoins
        if generation and self.exchange.gossips:
            # A restarted worker receives weights from its peers, and its optimizer state starts empty. If no worker has
            # begun to train, it resumes like the first one.
            (begun,) = shard.agree(self.exchange.view.has_begun())
            self._resume = resume and not begun
        self._first_step = self._job_step = self._position = 0
        self._start_time = self._last_log_time = self._longest_exchange_s = 0.0

    def interrupt(self, number: int, frame: FrameType | None) -> None:
        """Signal handler: the worker finishes its current step, saves a checkpoint and leaves the job."""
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
        finally:
            self._checkpoints.files.finish()

    def _work(self) -> bool:
        handle_stop_signals(self.interrupt)
        exchange = self.exchange
        exchange.start(self._checkpoints.restore(self._resume), lambda: self._interrupted)
        exchange.continue_at(*self._shard.agree(exchange.steps))
        if self._resume and exchange.steps:
            self._publish_for_restart()
        elif exchange.gossips and exchange.me.generation == 0:
            exchange.allocate_publication()  # before further message slots can take its shared memory
        if self.job.rank == 0 and self._shard.index == 0:
            devices = describe_devices(self.run, self.job, getattr(exchange, "memory_in_use", ""))
            samples = self.local.batches.batch_size * self.run.train.grad_accum_steps
            self.directory.add_to_environment(**devices, samples_per_step=samples)
        self._first_step, self._job_step = exchange.steps, self._read_job_step()
        self.local.batches.join(self._job_step * self.run.train.grad_accum_steps)
        self._last_log_time = self._start_time = time.monotonic()
        job_start_time = self.job.started_at()  # earlier than this worker's if it was restarted
        failed = False
        try:
            while not (complete := self._position >= self.local.steps) and not self._stop():
                self._step()
        except RuntimeError as error:
            # When one worker stops, a running collective operation fails in the others.
            if not (self._barrier and self._barrier.requested):
                raise
            complete, failed = False, True
            _log.warning("step %d was interrupted because another worker has stopped: %s", exchange.steps, error)
        self.local.profile.end()
        if not (failed and self._shard.count > 1):  # its processes may be at different operations
            self._write_metrics(exchange.steps)
        self._checkpoints.files.finish()
        (unsaved,) = self._shard.agree(exchange.steps not in (self._first_step, self._checkpoints.files.saved))
        if unsaved and not failed:
            self._checkpoints.save(wait=True)
            self.unsaved = self._checkpoints.files.saved != exchange.steps
        if complete or not isinstance(exchange, Collective):
            self._leave(job_start_time)
        else:
            exchange.abandon()  # the workers may be at different steps, so no average is possible
        if self._barrier is not None:
            self._barrier.close()
        self.local.batches.close()
        timeout_s = 60.0 if complete and not self._interrupted else self.run.run.grace_s / 4
        self._metrics.close(timeout_s)
        self._evaluation.close(timeout_s)
        return complete

    def _read_job_step(self) -> int:
        """Read the position of the job, which determines evaluations and checkpoints.

        It also determines the learning rate and the end of the training, unless each worker makes its own steps.
        """
        (job_step,) = self._shard.agree(self.exchange.job_step)
        self._position = self.exchange.steps if self.run.train.stop == "each" else job_step
        return job_step

    def _stopping(self) -> bool:
        """Whether this worker, or any worker of a collective method, has received a stop signal."""
        stopping = self._interrupted
        if self._barrier is not None:
            if self._interrupted:
                self._barrier.request()
            stopping = self._barrier.requested
        return bool(self._shard.agree(stopping)[0])

    def _stop(self) -> bool:
        """Whether to stop before the next step, which is the same for all workers of a collective method."""
        stopping = self._stopping()
        if self._barrier is None:
            return stopping
        try:
            return not self._barrier.begin(self.exchange.steps + 1)
        except TimeoutError as error:
            _log.warning("%s", error)
            return True

    def _step(self) -> None:
        """Local step, exchange, and the metrics, evaluation and checkpoint that are due after this step."""
        exchange, run = self.exchange, self.run.run
        self.local.step(self._position)
        before = time.perf_counter()
        with self.local.profile.range("exchange"):
            exchange.step()
        self._longest_exchange_s = max(self._longest_exchange_s, time.perf_counter() - before)
        last_job_step, self._job_step = self._job_step, self._read_job_step()

        def due(every: int) -> bool:
            return every > 0 and self._job_step // every > last_job_step // every

        if exchange.steps % run.log_every == 0:
            self._write_metrics(exchange.steps)
        if due(run.eval_every) and self._job_step < self.local.steps:  # the last worker evaluates the final model
            self._evaluation.begin(self._job_step - self._job_step % run.eval_every)
        self._evaluation.poll()
        if due(run.checkpoint_every):
            self._publish_for_restart()
            self._checkpoints.save()

    def _publish_for_restart(self) -> None:
        """Publish the weights with which a gossip job continues if all its workers die at once."""
        if self.exchange.gossips and not self.exchange.status.has_published(self._job_step):
            try:
                self.exchange.publish()
            except (UserError, OSError) as error:  # a precaution must not end the training
                _log.warning("the weights for a restart of all workers were not published: %s", error)

    def _write_metrics(self, step: int) -> None:
        now = time.monotonic()
        figures: dict[str, Any] = self.local.figures()
        if not figures["samples"]:
            return
        samples = figures.pop("samples")
        figures["samples_per_second"] = samples / max(now - self._last_log_time, 1e-9)
        figures["job_step"] = self._job_step
        figures["learning_rate"] = self.local.optimizer.param_groups[0]["lr"]
        figures["exchange"] = stats = self.exchange.stats() | {"longest_ms": 1e3 * self._longest_exchange_s}
        if "consensus_estimate" in stats:  # each process of this worker has measured its own part of the weights
            estimate = stats["consensus_estimate"]
            missing, total = self._shard.sum(estimate is None, estimate or 0.0)
            stats["consensus_estimate"] = None if missing else total
        self._longest_exchange_s = 0.0
        if not self._diverged and not math.isfinite(figures["loss"]):
            self._diverged = True
            _log.warning(
                "the loss is %s at step %d: training has diverged; lower optimizer.lr or set train.clip",
                figures["loss"],
                step,
            )
        if self._checkpoints.files.failures:
            figures["checkpoints_failed"] = self._checkpoints.files.failures
        self._metrics.write(step, figures)
        self._last_log_time = now

    def _leave(self, job_start_time: float) -> None:
        """Leave the job; the last worker writes the consensus model."""
        exchange, patience = self.exchange, 60.0
        (interrupted,) = self._shard.agree(self._interrupted)
        if interrupted:
            step_s = (time.monotonic() - self._start_time) / max(1, exchange.steps - self._first_step)
            patience = min(self.run.run.grace_s / 2, max(_PATIENCE_S, _PATIENCE_STEPS * step_s))
        exchange.publish()
        last = exchange.leave(patience, stay=not interrupted)
        if last:
            try:
                self._evaluation.finish(job_start_time, bool(interrupted))
            except OSError as error:  # a full disk, or held-out data that cannot be read
                _log.error(
                    "the folder final/ is incomplete; step %d is saved: %s", self._checkpoints.files.saved, error
                )
            except Exception:  # in the user's task or test data, or a lack of memory
                if exchange.gossips and self._shard.count == 1:
                    exchange.release(last)  # otherwise a restarted worker replaces the model by its own weights
                raise
        self._shard.agree(0)  # the job is over for all shards, or for none
        exchange.release(last)
