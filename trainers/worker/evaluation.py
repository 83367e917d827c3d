"""Evaluates the consensus (averaged) model during training, and writes the final model and the run summary."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterator
from typing import Any

from torch import Tensor

from gosgd.gossip.communication.deadline import Cancelled
from gosgd.gossip.communication.membership.member import State
from gosgd.gossip.communication.queue.mass import TOTAL_MASS
from gosgd.gossip.communication.queue.mass_audit import audit
from gosgd.gossip.communication.transports.remote.final_samples import FinalSamples
from gosgd.gossip.communication.transports.remote.multi_host import MultiHost
from gosgd.gossip.methods import Exchange
from gosgd.gossip.methods.collective import Collective
from gosgd.gossip.methods.easgd import EASGDSync
from gosgd.gossip.methods.overlapping import Overlapping
from gosgd.gossip.methods.overlapping_config import COSTLY_SHARE, global_evaluation_advice
from gosgd.gossip.methods.server_based import ServerBased
from gosgd.gossip.runtime.lifecycle.stopping import StopPolicy
from gosgd.gossip.weights.consensus_error import Consensus
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.gossip.weights.weight_sample import sample_stride
from gosgd.trainers.run_files.run_directory import RunDirectory, read_lines
from gosgd.trainers.run_files.run_summary import build_run_summary, write_summary
from gosgd.trainers.torch_settings.rng_state import snapshot_rng
from gosgd.trainers.worker.evaluator import Evaluator, MetricSums
from gosgd.trainers.worker.final_repair import repair_final_model
from gosgd.trainers.worker.local_results import LocalModelResults
from gosgd.trainers.worker.monitor import BestModelMonitor
from gosgd.trainers.worker.options import WorkerOptions
from gosgd.trainers.worker.sent_bytes import SentBytesCounter
from gosgd.trainers.worker.simulated_time import SimulatedTimeRecorder
from gosgd.trainers.worker.step_counts import steps_per_rank
from gosgd.trainers.worker.time_log import add_time_breakdown
from gosgd.trainers.worker.training_state import TrainingState

_log = logging.getLogger("gosgd")
_MASS_AUDIT_TIMEOUT_S = 0.1
"""Time limit for the diagnostic check that the push-sum weights sum to 1. On a timeout, the result is not logged."""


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
        self._stopping = stop_policy
        self._sent_bytes = sent_bytes or SentBytesCounter(exchange)
        self._consensus_sent_bytes: float | None = None
        self._consensus_step, self._consensus_time = 0, 0.0  # global step and Unix time of the evaluated weights
        self._final_samples: FinalSamples | None = None
        self._missing_workers = 0  # in the evaluated weights
        self._block_steps: list[int] = []  # of the global weights that are being evaluated
        self._training_start = self._evaluation_s = 0.0
        evaluates_global = exchange.options.evaluates_global_weights()
        self._may_advise_global = exchange.options.has_global_weights() and not evaluates_global
        is_partial = evaluates_global or sample_stride(exchange.flat) > 1
        self._sample_is_partial = self._shard.any(exchange.job.hosts is not None and is_partial)
        self.monitor = (
            None
            if options.monitor is None
            else BestModelMonitor(options.monitor, directory, exchange, evaluator.criterion(), evaluator.export)
        )
        self._final_model_time: float | None = None
        self._final_metric_sums: list[MetricSums] | None = None
        self._final_subset_sums: list[MetricSums] | None = None
        self._local_results = LocalModelResults(directory, exchange) if evaluator.evaluates_local_models else None
        self._has_final_local_record = False
        writes_metrics = self._shard.index == 0
        self._metrics_writer = options.open_metrics(directory.metrics, "consensus", writes_metrics)
        self._simulation = SimulatedTimeRecorder(exchange, directory)
        self._pending_eval_step: int | None = None
        self._evaluates_at_start = False
        self._initial_weights: Tensor | None = None
        self._error_before_exchange: float | None = None
        self._deadline = exchange.transport.deadline
        self._is_training_over = False
        self._is_aborted = False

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
        self._consensus_sent_bytes = None if self._exchange.count_sent_bytes() is None else 0.0
        self._consensus_time = time.time()
        if not self._evaluate_sharded(0, self._initial_consensus):
            self._exchange.coordination.evaluation_is_due(is_evaluator, self._evaluate_initial, self._stopping)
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

    def before_exchange(self) -> float | None:
        """Measure the workers' weight disagreement (consensus error) before averaging, if this step is evaluated.

        After averaging, the error would be 0 no matter how far the workers had drifted apart.
        """
        exchange = self._exchange
        self._error_before_exchange = None
        step = exchange.steps + 1
        eval_every = self._options.run.eval_every
        is_eval_step = step >= self._trainer.steps or (eval_every > 0 and step % eval_every == 0)
        if is_eval_step and (error := exchange.error_before_exchange()) is not None:
            (self._error_before_exchange,) = self._shard.sum(error)
        return self._error_before_exchange

    def _consensus_error_metrics(self, consensus: Consensus) -> dict[str, float]:
        metrics = {"consensus_error": consensus.error}
        is_sampled = self._final_samples is not None or isinstance(self._exchange, ServerBased)
        if self._error_before_exchange is not None:
            metrics = {
                "consensus_error": self._error_before_exchange,
                "consensus_error_after_exchange": consensus.error,
            }
            is_sampled = True
        if is_sampled and self._sample_is_partial and math.isfinite(metrics["consensus_error"]):
            metrics["consensus_error_estimated"] = True
        return metrics

    def evaluate_local_model(self, step: int, is_final: bool) -> dict[str, Any]:
        """Evaluate this worker's own, unaveraged model if `run.eval_local` is on, and return the metrics to log.

        Weights received from peers are not merged meanwhile, because that would change the model being evaluated.

        Args:
            step: global step under which the result is logged.
            is_final: whether training is complete. If so, the whole test set is used, and later calls return {}.
        """
        if self._local_results is None or self._has_final_local_record:
            return {}
        if self._shard.any(self._exchange.status.state == State.JOINING):  # a joining worker has no trained weights yet
            return {}
        sums = self._sums(self._evaluator.batches(None if is_final else self._options.run.eval_samples, local=True))
        self._exchange.flat.reshard()
        if sums is None:
            return {}
        record = {f"test_{name}": value for name, value in self._evaluator.metrics([sums]).items()}
        record |= {"eval_step": step, "eval_count": sums.terms}
        if is_final:
            record |= {"eval_final": True, "job": self._directory.job_number()}
            self._has_final_local_record = True
            self._local_results.publish(record)
        return record

    def begin(self, step: int) -> None:
        """Start evaluating the average of all workers' weights, making this worker's weights available for it.

        If the workers cannot split the test set, the lowest rank evaluates alone, and asynchronous peers keep training.
        """
        start_time = time.monotonic()
        self._begin(step)
        self._block_steps = []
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
        if isinstance(exchange, Overlapping) and exchange.options.evaluates_global_weights():
            self._block_steps = exchange.publish_global_weights()
        else:
            self._publish(needs_mean=not isinstance(exchange, EASGDSync | ServerBased))  # these have central weights
        options = self._options.run  # checkpoints also replace the snapshots
        exchange.publishing.plan_downloads(step, min(1.0, (options.checkpoint_every or math.inf) / options.eval_every))
        (is_evaluator,) = self._shard.agree(exchange.evaluates())
        if self._evaluate_sharded(step, self._consensus if is_evaluator else lambda: None):
            return
        self._pending_eval_step = step if is_evaluator else None
        exchange.coordination.evaluation_is_due(bool(is_evaluator), self._evaluate_pending, self._stopping)

    def is_aborted_on_any_worker(self) -> bool:
        """Return whether a stop signal aborted the evaluation on any synchronous worker. This is a collective call."""
        return self._exchange.collective and any(self._exchange.gather_at_step(self._is_aborted) or ())

    def resume(self, step: int, saved_error: float | None = None) -> None:
        """Restore from the log or the checkpoint how far apart the weights were before the exchange of `step`.

        This distance cannot be recomputed on resume, because checkpoints hold the weights after averaging.
        """
        if self._exchange.collective and not self._exchange.options.averages_gradients:
            records = read_lines(self._directory.metrics)
            logged_errors = (line.get("consensus_error") for line in reversed(records) if line["step"] == step)
            error = next(logged_errors, saved_error)
            self._error_before_exchange = math.nan if error is None else error

    def was_skipped_at(self, step: int) -> bool:
        """Return whether the previous job stopped at `step` before running the evaluation scheduled for that step."""
        exchange = self._exchange
        eval_every = self._options.run.eval_every
        if not (eval_every and 0 < step < self._trainer.steps and step % eval_every == 0):
            return False
        if not exchange.kind.steps_together and exchange.job.workers > 1:  # async workers resume at different steps
            return False
        is_recorded = any(line["step"] == step for line in read_lines(self._directory.metrics))
        # Ask every worker, because the hosts may not share a file system.
        return not self._shard.any(any(exchange.gather_at_step(is_recorded) or [is_recorded]))

    def check_early_stopping_locally(self, step: int) -> None:
        """On resume, evaluate this worker's model to decide whether to stop early without taking another step.

        Normally one worker evaluates and shares its decision. With `balanced_sync`, that decision cannot arrive before
        the first step, so each worker evaluates its identical copy of the weights.
        """
        exchange = self._exchange
        if self.monitor is None or not exchange.kind.divides_batches or exchange.evaluates():
            return
        if (metrics := self._compute_metrics(self._evaluator.batches(self._options.run.eval_samples))) is not None:
            self.monitor.check_patience(step, metrics)

    @property
    def is_pending(self) -> bool:
        return self._pending_eval_step is not None

    def poll(self) -> None:
        """Run a scheduled evaluation once every worker's weights are available to average. Call after each step."""
        if self._pending_eval_step is None:
            return
        if not self._shard.any(not self._exchange.all_published(self._pending_eval_step)):
            self._evaluate_pending()

    def _evaluate_pending(self) -> None:
        step = self._pending_eval_step
        self._pending_eval_step = None
        if step is not None:
            self.evaluate_published(step)

    def evaluate_published(self, step: int) -> None:
        """Evaluate the average of the weights that the workers have published."""
        self._exchange.coordination.evaluation_begins()
        if (consensus := self._consensus()) is not None:
            self._evaluate(step, consensus)
        else:
            _log.warning("the evaluation of step %d is skipped, because the workers' weights could not be read", step)

    def _evaluate(self, step: int, consensus: Consensus) -> None:
        with self._exchange.flat.replaced(consensus.vector):
            test_metrics = self._compute_metrics(self._batches_during_training(consensus.vector))
            if test_metrics is not None:
                self._record_evaluation(step, test_metrics, consensus)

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
        with sharding.consensus_weights(source_index, None if consensus is None else consensus.vector):
            sums = sharding.sums(shard, self._options.run.eval_samples, self._sums)
            if sums is not None and consensus is not None:
                self._record_evaluation(step, self._evaluator.metrics(sums), consensus)
        # Synchronous training yields no `sums` only when shutting down. Return True then, so that no worker retries.
        return sums is not None or self._exchange.collective

    def _record_evaluation(self, step: int, test_metrics: dict[str, float], consensus: Consensus) -> None:
        """Log the metrics, save the model if it is the best so far, and check for early stopping.

        The evaluated weights must still be loaded in the model.
        """
        if self.monitor is not None:
            # Save before logging, so that a crash cannot leave a best score in the log whose model was never saved.
            self.monitor.save_if_best(step, test_metrics)
        self._log_evaluation(step, test_metrics, consensus, self._audit_mass())
        if self.monitor is not None:
            self.monitor.check_patience(step)

    def _consensus(self, is_final: bool = False) -> Consensus | None:
        """Return the workers' average weights and their squared distance from that average, or None if unavailable.

        The distance is NaN if a worker is missing, because that of the others would be too low.
        """
        exchange = self._exchange
        self._consensus_step, self._consensus_time = exchange.job_step, time.time()
        consensus = exchange.consensus()
        self._consensus_sent_bytes = self._sent_bytes.mean_at_evaluation()
        sources = exchange.publishing.sources
        if sources and not is_final and not exchange.publishing.used_central_weights:
            steps = [source.job_step for source in sources]
            # Independent workers know only their own steps, whose mean is the global step.
            self._consensus_step = max(steps) if exchange.kind.rejoins else sum(steps) // len(steps)
            self._consensus_time = max(source.time for source in sources)
        error = 0.0 if consensus is None else consensus.error
        self._missing_workers = 0
        if self._final_samples is not None:
            workers = exchange.publishing.expected_workers() or [exchange.me]
            error, steps = self._final_samples.estimate_error(workers)
            consensus = Consensus(exchange.flat.vector, error, steps or [exchange.job_step])
        elif self._lacks_workers(is_final):
            error = math.nan
            if not is_final and not exchange.publishing.used_central_weights:
                expected = (
                    len(exchange.publishing.expected_workers()) if exchange.kind.rejoins else exchange.job.workers
                )
                self._missing_workers = max(0, expected - len(sources))
        num_missing, error = self._shard.sum(consensus is None, error)
        return None if consensus is None or num_missing else consensus._replace(error=error)

    def _lacks_workers(self, is_final: bool) -> bool:
        exchange = self._exchange
        if exchange.kind.steps_together:
            return False
        # A worker that never takes over a peer's weights has its own even while its process starts or restarts.
        if not exchange.kind.rejoins and len(exchange.publishing.sources) < exchange.job.workers:
            return True
        return exchange.publishing.lacks_workers(at_last_step=is_final)

    def _log_evaluation(
        self, step: int, test_metrics: dict[str, float], consensus: Consensus, mass_audit: dict[str, Any]
    ) -> None:
        metrics: dict[str, Any] = {
            **{f"test_{name}": value for name, value in test_metrics.items()},
            **self._consensus_error_metrics(consensus),
            "workers": len(consensus.steps),
            "oldest_step": min(self._block_steps or consensus.steps),
            "newest_step": max(self._block_steps or consensus.steps),
            **self._simulation.consensus_time_metrics(),
        }
        if self._missing_workers:
            metrics["missing_workers"] = self._missing_workers
        if not self._exchange.job.clock.simulated:
            metrics["weights_step"] = self._consensus_step
            metrics["weights_age_s"] = time.time() - self._consensus_time
        if self._block_steps:
            metrics["weights_step"] = max(self._block_steps)
        if self._consensus_sent_bytes is not None:
            metrics["sent_bytes_per_worker"] = self._consensus_sent_bytes
        if mass_audit:
            metrics["ledger"] = mass_audit
        if self._evaluator.has_partition and step > 0 and any(steps := steps_per_rank(self._exchange)):
            metrics["step_shares"] = [count / sum(steps) for count in steps]
        self._metrics_writer.write(step, metrics)

    def _compute_metrics(self, batches: Iterator[Any]) -> dict[str, float] | None:
        """Return the model's mean metrics on `batches`, or None if a shutdown interrupts the evaluation."""
        sums = self._sums(batches)
        return None if sums is None else self._evaluator.metrics([sums])

    def _sums(self, batches: Iterator[Any]) -> MetricSums | None:
        restore_rng = snapshot_rng(self._exchange.flat.vector.device)
        try:
            return self._evaluator.measure(self._interruptible_batches(batches))
        except Cancelled:
            self._is_aborted = True
            return None
        finally:
            self._deadline.interrupts_python = False
            restore_rng()  # a stochastic model or a custom DataLoader would otherwise change the rest of the training

    def _interruptible_batches(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Raise `Cancelled` at the deadline, also within a batch, which may be a user's whole evaluation function."""
        deadline = self._deadline
        for batch in batches:
            if self._stopping.requested() and self._shard.any(self._is_training_over or deadline.has_passed):
                raise Cancelled
            deadline.interrupts_python = self._shard.count == 1  # shards must leave their collectives together
            yield batch
            if deadline.interrupts_python:
                deadline.interrupts_python = False
                deadline.check()  # the function may have caught the exception, and returned a partial result

    def _batches_during_training(self, local_weights: Tensor) -> Iterator[Any]:
        """Yield test batches, and serve peers between batches so that a long evaluation does not block them."""
        for batch in self._evaluator.batches(self._options.run.eval_samples):
            yield batch
            self._exchange.coordination.between_test_batches(local_weights)

    def _audit_mass(self) -> dict[str, Any]:
        """Return the fractions of the total push-sum weight at workers, in transit and lost, or {} if unknown."""
        has_final_model = self._exchange.holds_consensus  # True on the last worker to finish
        if not (self._exchange.mass or (has_final_model and self._exchange.kind.has_mass)):
            return {}
        if not self._exchange.transport.auditable():  # remote workers' push-sum weights are unreadable; log only ours
            return {"held_here": self._exchange.mass / TOTAL_MASS}
        try:
            mass_audit = audit(
                self._exchange.transport, self._exchange.job.directory.founders, timeout_s=_MASS_AUDIT_TIMEOUT_S
            )
        except TimeoutError:
            return {}
        return {
            "held": sum(mass_audit.held.values()) / TOTAL_MASS,
            "in_flight": mass_audit.in_flight / TOTAL_MASS,
            "lost": mass_audit.lost / TOTAL_MASS,
            "total": mass_audit.total / TOTAL_MASS,
            "balanced": mass_audit.balanced,
        }

    def begin_training(self) -> None:
        self._training_start = time.monotonic()
        if (budget := self._exchange.publishing.budget) is not None:
            budget.start_interval(time.monotonic())  # the link was idle during the start

    def end_training(self) -> None:
        """Let a stop signal abort evaluation without a grace period. Resuming the run repeats the final evaluation."""
        self._is_training_over = True

    def publish_last_weights(self) -> None:
        """Provide the weights for the final consensus error. Whole models do not cross the network for this."""
        exchange = self._exchange
        if isinstance(exchange.transport, MultiHost):
            exchange.transport.stop_fetching_snapshots()
        self._publish(needs_mean=False)

    def _publish(self, needs_mean: bool) -> None:
        exchange = self._exchange
        if not needs_mean and isinstance(exchange, Collective | ServerBased) and exchange.job.hosts is not None:
            exchange.publish_error_estimate()
        else:
            exchange.publish()

    def request_final_snapshots(self, interrupted: Callable[[], bool]) -> None:
        """Before leaving, ask remote workers to keep a sample of their last weights available."""
        exchange, transport = self._exchange, self._exchange.transport
        if exchange.options.evaluates_other_hosts and isinstance(transport, MultiHost) and not exchange.job.elastic:
            self._final_samples = FinalSamples(transport, exchange.flat, interrupted)

    def serve_final_snapshot(self) -> None:
        """After leaving, wait until the last worker has read this worker's sample."""
        if self._final_samples is not None:
            self._final_samples.serve()

    def evaluate_final_sharded(self, holds_consensus: bool) -> None:
        """Evaluate the final model jointly with all synchronous workers, and cache the result for the run summary."""
        self._final_model_time = time.time()
        sharding = self._evaluator.sharding
        if sharding is None or (shard := sharding.assign()) is None:
            return
        if (source_index := sharding.find_consensus_owner(holds_consensus)) is None:
            return
        with sharding.consensus_weights(source_index, None):
            self._final_metric_sums = sharding.sums(shard, None, self._try_metric_sums)
            if self.monitor is not None and (max_samples := self._options.run.eval_samples):
                self._final_subset_sums = sharding.sums(shard, max_samples, self._try_metric_sums)

    def _try_metric_sums(self, batches: Iterator[Any]) -> MetricSums | None:
        try:
            return self._sums(batches)
        except Exception:  # defer the error: the evaluation is retried after the final model is safely saved
            _log.info(
                "this worker's shard of the final evaluation has failed; the evaluation will be repeated", exc_info=True
            )
            return None

    def finish(self, start_time: float, interrupted: bool) -> None:
        """Write the final model and the run summary. The last worker to finish calls this, with the averaged weights.

        Args:
            start_time: start time of the job as a Unix timestamp.
            interrupted: whether the job was stopped before its last step; the model is then not evaluated.

        Raises:
            OSError: the files cannot be written, for example on a full disk.
        """
        exchange = self._exchange
        end_time = self._final_model_time or time.time()  # the final evaluation counts as training for no method
        step_samples = self._trainer.samples_per_step
        summary = build_run_summary(
            self._options.name, self._options.method, exchange, self._directory, step_samples, start_time, end_time
        )
        local_metrics: dict[str, float] = {}
        if self._local_results is not None and not interrupted:  # gather peers' metrics before their hosts exit
            local_metrics, summary["eval_local"] = self._local_results.collect()
        repair_final_model(exchange, self._directory, summary)
        self._evaluator.export(self._directory.final, {})
        consensus = self._consensus(is_final=True)
        self._consensus_time = end_time
        mass_audit = self._audit_mass()
        sums = [] if interrupted else self._final_model_metric_sums()
        test_metrics = self._evaluator.metrics(sums) if sums else None
        if self.monitor is not None:
            if test_metrics and (subset_metrics := self._metrics_for_monitor(test_metrics)):
                self.monitor.save_if_best(exchange.job_step, subset_metrics)
            self.monitor.add_to_summary(summary, self._trainer.steps)
        if test_metrics and consensus:
            self._log_evaluation(exchange.job_step, test_metrics, consensus, mass_audit)
        if self._trainer.epoch_steps:
            summary["epochs"] = summary["steps"] / self._trainer.epoch_steps
        self._simulation.add_to_summary(summary)
        add_time_breakdown(summary, exchange, self._directory, self._options.stop == "each")
        if self._consensus_sent_bytes is not None:
            summary["sent_bytes_per_worker"] = self._consensus_sent_bytes
        summary["mass_total"] = mass_audit.get("total")
        summary["mass_lost"] = mass_audit.get("lost")
        error_metrics = self._consensus_error_metrics(consensus) if consensus else {}
        summary["consensus_error"] = error_metrics.get("consensus_error")
        if "consensus_error_estimated" in error_metrics:
            summary["consensus_error_estimated"] = True
        summary["interrupted"] = test_metrics is None
        if self._shard.index == 0:
            self._evaluator.add_to_summary(summary, sums)
            metrics = test_metrics or dict.fromkeys(("loss", *self._trainer.last_metrics))
            # If a custom task also defines a metric such as `local_loss`, keep it and drop the per-worker average.
            local_metrics = {name: value for name, value in local_metrics.items() if name not in metrics}
            write_summary(self._directory, summary, {**metrics, **local_metrics})

    def _metrics_for_monitor(self, full_metrics: dict[str, float]) -> dict[str, float] | None:
        """Return the final model's metrics on the `run.eval_samples` subset, to compare with earlier evaluations."""
        if self._final_subset_sums is not None:
            return self._evaluator.metrics(self._final_subset_sums)
        max_samples = self._options.run.eval_samples
        return self._compute_metrics(self._evaluator.batches(max_samples)) if max_samples else full_metrics

    def _final_model_metric_sums(self) -> list[MetricSums]:
        """Return the final model's metric sums, one per evaluating worker, or [] if a shutdown interrupts them."""
        if self._final_metric_sums is not None:
            return self._final_metric_sums
        sums = self._sums(self._evaluator.batches())
        return [] if sums is None else [sums]

    def close(self, timeout_s: float) -> None:
        self._metrics_writer.close(timeout_s)
        if self._local_results is not None:
            self._local_results.close()
