"""Evaluates and saves the final model, and writes the run summary."""

import logging
import time
from collections.abc import Callable, Iterator
from typing import Any

from gosgd.gossip.methods import Exchange
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers.checkpoints.final_model import weights_file
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.run_files.run_summary import build_run_summary, write_summary
from gosgd.trainers.worker.evaluation import ConsensusEvaluation
from gosgd.trainers.worker.evaluator import Evaluator, MetricSums
from gosgd.trainers.worker.final_repair import check_not_partitioned, repair_final_model
from gosgd.trainers.worker.options import WorkerOptions
from gosgd.trainers.worker.simulated_time import SimulatedTimeRecorder
from gosgd.trainers.worker.time_log import add_time_breakdown
from gosgd.trainers.worker.training_state import TrainingState
from gosgd.utils.errors import DISK_FULL

_log = logging.getLogger("gosgd")


class FinalResults:
    """One worker's part in the results of a job. `Shutdown` calls the methods in the order of their definition.

    Args:
        evaluation: the evaluation during training, whose log and best model the final one continues.
    """

    def __init__(
        self,
        options: WorkerOptions,
        directory: RunDirectory,
        exchange: Exchange,
        local: TrainingState,
        evaluator: Evaluator,
        evaluation: ConsensusEvaluation,
    ) -> None:
        self._options = options
        self._directory = directory
        self._exchange = exchange
        self._trainer = local
        self._evaluator = evaluator
        self._shard = exchange.job.shard or Shard()
        self._measurement, self._consensus_log = evaluation.measurement, evaluation.log
        self._monitor, self._local_results = evaluation.monitor, evaluation.local_results
        self._final_model_time: float | None = None
        self._final_metric_sums: list[MetricSums] | None = None
        self._final_subset_sums: list[MetricSums] | None = None

    def publish_last_weights(self) -> None:
        """Provide the weights for the final consensus error. Whole models do not cross the network for this."""
        self._exchange.transport.stop_fetching_snapshots()
        self._consensus_log.publish(needs_mean=False)

    def request_final_snapshots(self, interrupted: Callable[[], bool]) -> None:
        """Before leaving, ask remote workers to keep a sample of their last weights available."""
        self._consensus_log.final_samples = self._exchange.coordination.request_final_samples(interrupted)

    def evaluate_final_sharded(self, holds_consensus: bool) -> None:
        """Evaluate the final model jointly with all synchronous workers, and cache the result for the run summary."""
        self._final_model_time = time.time()
        sharding = self._evaluator.sharding
        if sharding is None or (shard := sharding.assign()) is None:
            return
        if (source_index := sharding.find_consensus_owner(holds_consensus)) is None:
            return
        self._evaluator.step = self._exchange.counter.job_step
        with sharding.consensus_weights(source_index, None):
            self._final_metric_sums = sharding.sums(shard, None, self._try_metric_sums)
            if max_samples := self._options.run.eval_samples:
                self._final_subset_sums = sharding.sums(shard, max_samples, self._try_metric_sums)

    def _try_metric_sums(self, batches: Iterator[Any]) -> MetricSums | None:
        try:
            return self._measurement.sums(batches)
        except Exception:  # defer the error: the evaluation is retried after the final model is safely saved
            _log.info(
                "this worker's shard of the final evaluation has failed; the evaluation will be repeated", exc_info=True
            )
            return None

    def serve_final_snapshot(self) -> None:
        """After leaving, wait until the last worker has read this worker's sample."""
        if self._consensus_log.final_samples is not None:
            self._consensus_log.final_samples.serve()

    def finish(self, start_time: float, interrupted: bool, is_saved: bool) -> None:
        """Write the final model and the run summary. The last worker to finish calls this, with the averaged weights.

        Args:
            start_time: start time of the job as a Unix timestamp.
            interrupted: whether the job was stopped before its last step; the model is then not evaluated.
            is_saved: whether a checkpoint has this worker's last step.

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
        self._export(is_saved)
        consensus = self._consensus_log.read(is_final=True)
        self._consensus_log.weights_time = end_time
        mass_audit = self._consensus_log.audit_mass()
        self._evaluator.step = exchange.counter.job_step
        sums = [] if interrupted else self._final_model_metric_sums()
        test_metrics = self._evaluator.metrics(sums) if sums else None
        curve_metrics = test_metrics and self._metrics_for_curve(test_metrics)
        if self._monitor is not None:
            if curve_metrics:
                self._monitor.save_if_best(exchange.counter.job_step, curve_metrics)
            self._monitor.add_to_summary(summary, self._trainer.steps)
        if curve_metrics and consensus:
            self._consensus_log.write(exchange.counter.job_step, curve_metrics, consensus, mass_audit)
        if self._trainer.epoch_steps:
            summary["epochs"] = summary["steps"] / self._trainer.epoch_steps
        if (share := self._trainer.orthogonal_share) is not None:
            summary["orthogonal_share"] = share
        SimulatedTimeRecorder(exchange, self._directory).add_to_summary(summary)
        add_time_breakdown(summary, exchange, self._directory, self._options.stop == "each")
        if self._consensus_log.weights_sent_bytes is not None:
            summary["sent_bytes_per_worker"] = self._consensus_log.weights_sent_bytes
        summary["mass_total"] = mass_audit.get("total")
        summary["mass_lost"] = mass_audit.get("lost")
        error_metrics = self._consensus_log.error_metrics(consensus) if consensus else {}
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
        if self._monitor is not None:
            self._monitor.check_best_is_saved()
        check_not_partitioned(exchange, self._directory, self._trainer.steps)

    def _export(self, is_saved: bool) -> None:
        """Without room for two models, that of an earlier job gives way, provided that the checkpoints supersede it."""
        final = self._directory.final
        try:
            self._evaluator.export(final, {})
        except OSError as error:
            is_full = self._shard.any(error.errno in DISK_FULL)
            if not (is_full and is_saved and self._shard.any(weights_file(final).exists())):
                raise
            if self._shard.index == 0:
                weights_file(final).unlink()
            self._shard.agree(0)
            self._evaluator.export(final, {})

    def _metrics_for_curve(self, full_metrics: dict[str, float]) -> dict[str, float] | None:
        """Return the final model's metrics on the `run.eval_samples` subset, to compare with earlier evaluations."""
        if self._final_subset_sums is not None:
            return self._evaluator.metrics(self._final_subset_sums)
        max_samples = self._options.run.eval_samples
        return self._measurement.metrics(self._evaluator.batches(max_samples)) if max_samples else full_metrics

    def _final_model_metric_sums(self) -> list[MetricSums]:
        """Return the final model's metric sums, one per evaluating worker, or [] if a shutdown interrupts them."""
        if self._final_metric_sums is not None:
            return self._final_metric_sums
        sums = self._measurement.sums(self._evaluator.batches())
        return [] if sums is None else [sums]
