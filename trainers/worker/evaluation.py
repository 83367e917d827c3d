"""Evaluates the consensus (averaged) model and the workers' own models during training."""

import contextlib
import logging
import math
import time
from collections.abc import Callable, Iterator
from typing import Any

from torch import Tensor

from gosgd.gossip.communication.membership.member import State
from gosgd.gossip.methods import Exchange
from gosgd.gossip.methods.overlapping_config import (
    COSTLY_SHARE,
    could_evaluate_global_weights,
    global_evaluation_advice,
)
from gosgd.gossip.runtime.lifecycle.stopping import StopPolicy
from gosgd.gossip.weights.consensus_error import Consensus
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers.run_files.run_directory import RunDirectory, read_lines
from gosgd.trainers.worker.consensus_log import ConsensusLog
from gosgd.trainers.worker.evaluator import Evaluator
from gosgd.trainers.worker.local_results import LocalModelResults
from gosgd.trainers.worker.measurement import Measurement
from gosgd.trainers.worker.monitor import BestModelMonitor
from gosgd.trainers.worker.options import WorkerOptions
from gosgd.trainers.worker.sent_bytes import SentBytesCounter
from gosgd.trainers.worker.training_state import TrainingState

_log = logging.getLogger("gosgd")
_WAITING_SHARE, _MIN_WAITING_S = 0.1, 1.0
"""A warning is due once synchronous workers have waited this much for one worker's evaluations."""


class ConsensusEvaluation:
    """Evaluates the consensus model (the average of all workers' weights) by temporarily loading it into this worker.

    The workers of a synchronous method each evaluate a shard of the samples. Otherwise one worker evaluates them all.

    Args:
        stop_policy: polled before every batch for a shutdown request.

    Attributes:
        monitor: tracks the best model and early stopping; None without `train.monitor`.
    """

    def __init__(
        self,
        options: WorkerOptions,
        directory: RunDirectory,
        exchange: Exchange,
        local: TrainingState,
        evaluator: Evaluator,
        stop_policy: StopPolicy,
        sent_bytes: SentBytesCounter | None = None,
    ) -> None:
        self._options = options
        self._directory = directory
        self._exchange = exchange
        self._trainer = local
        self._evaluator = evaluator
        self._shard = exchange.job.shard or Shard()
        self._sent_bytes = sent_bytes or SentBytesCounter(exchange)
        self.measurement = Measurement(exchange, evaluator, stop_policy)
        self._training_start = self._evaluation_s = self._waiting_s = 0.0
        self._may_advise_sharding = (
            exchange.traits.collective and exchange.job.workers > 1 and evaluator.sharding is None
        ) and not exchange.job.clock.simulated  # evaluations take no simulated time
        self._may_advise_global = could_evaluate_global_weights(exchange.options)
        self.monitor = (
            None
            if options.monitor is None
            else BestModelMonitor(options.monitor, directory, exchange, evaluator.criterion(), evaluator.export)
        )
        self.local_results = LocalModelResults(directory, exchange) if evaluator.evaluates_local_models else None
        self.log = ConsensusLog(options, directory, exchange, evaluator, self._sent_bytes)
        self._has_begun_final_local = False
        self._pending_eval_step: int | None = None
        self._evaluates_at_start = False
        self._initial_weights: Tensor | None = None

    def snapshot_initial_weights(self, steps: int) -> None:
        """Copy the initial weights for evaluation at step 0, before messages from faster workers change them.

        Args:
            steps: step count restored from a checkpoint, or 0 for a new run.
        """
        eval_at_start = self._options.run.eval_at_start
        if eval_at_start is None:
            eval_at_start = self._evaluator.is_pretrained
        worker_id = self._exchange.me
        evaluates_at_start, is_evaluator = self._shard.agree(
            eval_at_start and steps == 0 and worker_id.generation == 0, worker_id.rank == 0
        )
        self._evaluates_at_start = bool(evaluates_at_start)
        if evaluates_at_start and is_evaluator:
            self._initial_weights = self._exchange.flat.vector.clone()

    def evaluate_initial_weights(self) -> None:
        """Evaluate the model before the first training step, if enabled (the default for pretrained weights)."""
        if not self._evaluates_at_start:
            return
        is_evaluator = self._initial_weights is not None
        self.log.weights_sent_bytes = None if self._exchange.counter.sent_bytes() is None else 0.0
        self.log.weights_time = time.time()
        if not self._evaluate_sharded(0, self._initial_consensus):
            self._exchange.coordination.evaluation_is_due(is_evaluator, self._evaluate_initial)
            self._evaluate_initial()
        self._initial_weights = None

    def _initial_consensus(self) -> Consensus | None:
        weights = self._initial_weights
        return None if weights is None else Consensus(weights, error=0.0, steps=[0] * self._exchange.job.workers)

    def _evaluate_initial(self) -> None:
        consensus = self._initial_consensus()
        self._initial_weights = None
        if consensus is None:
            return
        self._exchange.coordination.evaluation_begins()
        self._evaluate(0, consensus)

    def begin_training(self) -> None:
        self._training_start = time.monotonic()
        if (budget := self._exchange.publishing.budget) is not None:
            budget.start_interval(time.monotonic())  # the link was idle during the start

    def before_exchange(self) -> float | None:
        """Measure the workers' weight disagreement (consensus error) before averaging, if this step is evaluated.

        After averaging, the error would be 0 no matter how far the workers had drifted apart.
        """
        exchange = self._exchange
        self.log.error_before_exchange = None
        step = exchange.steps + 1
        eval_every = self._options.run.eval_every
        is_eval_step = step >= self._trainer.steps or (eval_every > 0 and step % eval_every == 0)
        if is_eval_step and (error := exchange.snapshots.error_before_exchange()) is not None:
            (self.log.error_before_exchange,) = self._shard.sum(error)
        return self.log.error_before_exchange

    def evaluate_local_model(self, step: int, is_final: bool) -> dict[str, Any]:
        """Evaluate this worker's own, unaveraged model if `run.eval_local` is on, and return the metrics to log.

        Weights received from peers are not merged meanwhile, because that would change the model being evaluated.

        Args:
            step: global step under which the result is logged.
            is_final: whether training is complete. If so, later calls return {}, and the summary gets the metrics of
                the whole held-out set, which the record has under `all_samples` if `run.eval_samples` is set.
        """
        if self.local_results is None or self._has_begun_final_local:
            return {}
        if self._shard.any(self._exchange.status.state == State.JOINING):  # a joining worker has no trained weights yet
            return {}
        self._has_begun_final_local = is_final  # even if it is cancelled: the peers would not join a second attempt
        self._evaluator.step = step
        max_samples = self._options.run.eval_samples
        with self._exchange.coordination.evaluating():
            record = self._measure_local_model(max_samples)
            if record and is_final and max_samples:
                all_samples = self._measure_local_model(None)
                record = all_samples and record | {"all_samples": all_samples}
        self._exchange.flat.reshard()
        if not record:
            return {}
        record["eval_step"] = step
        if is_final:
            record |= {"eval_final": True, "job": self._directory.job_number()}
            self.local_results.publish(record)
        return record

    def _measure_local_model(self, max_samples: int | None) -> dict[str, Any]:
        sums = self.measurement.sums(self._evaluator.batches(max_samples, local=True))
        if sums is None:
            return {}
        metrics = self._evaluator.metrics([sums])
        return {f"test_{name}": value for name, value in metrics.items()} | {"eval_count": sums.terms}

    def begin(self, step: int) -> None:
        """Start evaluating the average of all workers' weights, making this worker's weights available for it.

        If the workers cannot split the test set, the lowest rank evaluates alone, and asynchronous peers keep training.
        """
        start_time = time.monotonic()
        self._begin(step)
        self.log.block_steps = []
        self._evaluation_s += time.monotonic() - start_time
        share, job = self._evaluation_s / (time.monotonic() - self._training_start), self._exchange.job
        if self._may_advise_global and share > COSTLY_SHARE and job.hosts and job.rank == self._shard.index == 0:
            self._may_advise_global = False
            self._directory.add_notice(global_evaluation_advice(share))

    def _begin(self, step: int) -> None:
        exchange = self._exchange
        self._evaluate_pending()  # the previous evaluation may still be waiting for a slow worker's weights
        self._sent_bytes.share()  # a gossip worker also sends while it evaluates
        self._sent_bytes.gather()
        if exchange.options.evaluates_global_weights():
            self.log.block_steps = exchange.snapshots.publish_global_weights()
        else:
            self.log.publish(needs_mean=not exchange.traits.has_center)
        options = self._options.run  # checkpoints at fixed steps also replace the snapshots
        lifetime_steps = math.inf if options.checkpoint_every == "auto" else options.checkpoint_every or math.inf
        exchange.publishing.plan_downloads(step, min(1.0, lifetime_steps / options.eval_every))
        (is_evaluator,) = self._shard.agree(exchange.evaluates())
        if self._evaluate_sharded(step, self.log.read if is_evaluator else lambda: None):
            return
        self._pending_eval_step = step if is_evaluator else None
        exchange.coordination.evaluation_is_due(bool(is_evaluator), self._evaluate_pending)

    def is_aborted_on_any_worker(self) -> bool:
        """Return whether a stop signal aborted the evaluation on any synchronous worker. This is a collective call."""
        return self._exchange.traits.collective and any(
            self._exchange.coordination.gather_at_step(self.measurement.is_aborted) or ()
        )

    def resume(self, step: int, saved_error: float | None = None) -> None:
        """Restore from the log or the checkpoint how far apart the weights were before the exchange of `step`.

        This distance cannot be recomputed on resume, because checkpoints hold the weights after averaging.
        """
        if self._exchange.traits.collective and not self._exchange.options.averages_gradients:
            records = read_lines(self._directory.metrics)
            logged_errors = (line.get("consensus_error") for line in reversed(records) if line["step"] == step)
            error = next(logged_errors, saved_error)
            self.log.error_before_exchange = math.nan if error is None else error

    def was_skipped_at(self, step: int) -> bool:
        """Return whether the previous job stopped at `step` before running the evaluation scheduled for that step."""
        exchange = self._exchange
        eval_every = self._options.run.eval_every
        if not (eval_every and 0 < step < self._trainer.steps and step % eval_every == 0):
            return False
        if not exchange.traits.steps_together and exchange.job.workers > 1:  # async workers resume at different steps
            return False
        is_recorded = any(line["step"] == step for line in read_lines(self._directory.metrics))
        # Ask every worker, because the hosts may not share a file system.
        return not self._shard.any(any(exchange.coordination.gather_at_step(is_recorded) or [is_recorded]))

    def check_early_stopping_locally(self, step: int) -> None:
        """On resume, evaluate this worker's model to decide whether to stop early without taking another step.

        Normally one worker evaluates and shares its decision. With `balanced_sync`, that decision cannot arrive before
        the first step, so each worker evaluates its identical copy of the weights.
        """
        exchange = self._exchange
        if self.monitor is None or not exchange.traits.divides_batches or exchange.evaluates():
            return
        self._evaluator.step = step
        if (metrics := self.measurement.metrics(self._evaluator.batches(self._options.run.eval_samples))) is not None:
            self.monitor.check_patience(step, metrics)

    @property
    def is_pending(self) -> bool:
        return self._pending_eval_step is not None

    def poll(self) -> None:
        """Run a scheduled evaluation once every worker's weights are available to average. Call after each step."""
        if self._pending_eval_step is None:
            return
        if not self._shard.any(not self._exchange.snapshots.all_published(self._pending_eval_step)):
            self._evaluate_pending()

    def _evaluate_pending(self) -> None:
        step = self._pending_eval_step
        self._pending_eval_step = None
        if step is not None:
            self.evaluate_published(step)

    def evaluate_published(self, step: int) -> None:
        """Evaluate the average of the weights that the workers have published."""
        self._exchange.coordination.evaluation_begins()
        if (consensus := self.log.read()) is not None:
            self._evaluate(step, consensus)
        else:
            _log.warning("the evaluation of step %d is skipped, because the workers' weights could not be read", step)

    def _evaluate(self, step: int, consensus: Consensus) -> None:
        self._evaluator.step = step
        exchange, start_time = self._exchange, time.monotonic()
        # Synchronous workers are already in that context, because those that only wait must enter it too.
        evaluating = contextlib.nullcontext() if exchange.traits.collective else exchange.coordination.evaluating()
        with evaluating, exchange.flat.replaced(consensus.vector):
            test_metrics = self.measurement.metrics(self._batches_during_training(consensus.vector))
            if step and self._may_advise_sharding:
                self._advise_sharding(time.monotonic() - start_time)
            if test_metrics is not None:
                self._record_evaluation(step, test_metrics, consensus)

    def _advise_sharding(self, evaluation_s: float) -> None:
        self._waiting_s += evaluation_s
        share = self._waiting_s / (time.monotonic() - self._training_start)
        if share > _WAITING_SHARE and self._waiting_s > _MIN_WAITING_S:
            self._may_advise_sharding = False
            _log.warning(
                "the other workers have waited for `evaluate` %.0f%% of the time; to divide its batches among all"
                " workers, use worker.attach(..., eval_data=), or raise run.eval_every",
                100 * share,
            )

    def _evaluate_sharded(self, step: int, find_consensus: Callable[[], Consensus | None]) -> bool:
        """Evaluate together with all other workers, and return False if a single worker has to evaluate instead.

        Args:
            find_consensus: returns the averaged weights on the worker that logs the result, and None on all others.
        """
        sharding = self._evaluator.sharding
        if sharding is None or (shard := sharding.assign()) is None:
            return False
        consensus = find_consensus()
        source_index = sharding.find_consensus_owner(consensus is not None)
        if source_index is None:
            return False
        self._evaluator.step = step
        with sharding.consensus_weights(source_index, None if consensus is None else consensus.vector):
            sums = sharding.sums(shard, self._options.run.eval_samples, self.measurement.sums)
            if sums is not None and consensus is not None:
                self._record_evaluation(step, self._evaluator.metrics(sums), consensus)
        # Synchronous training yields no `sums` only when shutting down. Return True then, so that no worker retries.
        return sums is not None or self._exchange.traits.collective

    def _record_evaluation(self, step: int, test_metrics: dict[str, float], consensus: Consensus) -> None:
        """Log the metrics, save the model if it is the best so far, and check for early stopping.

        The evaluated weights must still be loaded in the model.
        """
        if self.monitor is not None:
            # Save before logging, so that a crash cannot leave a best score in the log whose model was never saved.
            self.monitor.save_if_best(step, test_metrics)
        self.log.write(step, test_metrics, consensus, self.log.audit_mass())
        if self.monitor is not None:
            self.monitor.check_patience(step)

    def _batches_during_training(self, local_weights: Tensor) -> Iterator[Any]:
        """Yield test batches, and serve peers between batches so that a long evaluation does not block them."""
        for batch in self._evaluator.batches(self._options.run.eval_samples):
            yield batch
            self._exchange.coordination.between_test_batches(local_weights)

    def close(self, timeout_s: float) -> None:
        self.log.close(timeout_s)
        if self.local_results is not None:
            self.local_results.close()
