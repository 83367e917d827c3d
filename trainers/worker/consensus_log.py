"""Reads the consensus (averaged) weights, and logs what is known about them beside their test metrics."""

import math
import time
from typing import Any

from gosgd.gossip.communication.queue.mass import TOTAL_MASS
from gosgd.gossip.communication.queue.mass_audit import audit
from gosgd.gossip.communication.transports.remote.final_samples import FinalSamples
from gosgd.gossip.methods import Exchange
from gosgd.gossip.weights.consensus_error import Consensus
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.gossip.weights.weight_sample import sample_stride
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.worker.evaluator import Evaluator
from gosgd.trainers.worker.options import WorkerOptions
from gosgd.trainers.worker.sent_bytes import SentBytesCounter
from gosgd.trainers.worker.simulated_time import SimulatedTimeRecorder
from gosgd.trainers.worker.step_counts import steps_per_rank

_MASS_AUDIT_TIMEOUT_S = 0.1
"""Time limit for the diagnostic check that the push-sum weights sum to 1. On a timeout, the result is not logged."""


class ConsensusLog:
    """Writes metrics.jsonl. A line describes the weights that `read` has returned last.

    Attributes:
        error_before_exchange: the consensus error before the last synchronous exchange, if it was measured.
        final_samples: replaces the whole weights of remote workers at the end of the job.
        block_steps: the step of each block, while global weights are evaluated.
    """

    def __init__(
        self,
        options: WorkerOptions,
        directory: RunDirectory,
        exchange: Exchange,
        evaluator: Evaluator,
        sent_bytes: SentBytesCounter,
    ) -> None:
        self._exchange = exchange
        self._evaluator = evaluator
        self._sent_bytes = sent_bytes
        self._shard = exchange.job.shard or Shard()
        self.error_before_exchange: float | None = None
        self.final_samples: FinalSamples | None = None
        self.block_steps: list[int] = []
        self.weights_sent_bytes: float | None = None
        self.weights_step, self.weights_time = 0, 0.0  # global step and Unix time
        self._missing_workers = 0
        is_partial = exchange.options.evaluates_global_weights() or sample_stride(exchange.flat) > 1
        self._sample_is_partial = self._shard.any(exchange.job.hosts is not None and is_partial)
        self._metrics_writer = options.open_metrics(directory.metrics, "consensus", self._shard.index == 0)
        self._simulation = SimulatedTimeRecorder(exchange, directory)

    def publish(self, needs_mean: bool) -> None:
        """Provide this worker's weights for `read`. Without `needs_mean`, only a sample crosses the network."""
        if needs_mean or self._exchange.job.hosts is None:
            self._exchange.snapshots.publish()
        else:
            self._exchange.snapshots.publish_error_estimate()

    def read(self, is_final: bool = False) -> Consensus | None:
        """Return the workers' average weights and their squared distance from that average, or None if unavailable.

        The distance is NaN if a worker is missing, because that of the others would be too low.
        """
        exchange = self._exchange
        self.weights_step, self.weights_time = exchange.counter.job_step, time.time()
        consensus = exchange.snapshots.consensus()
        self.weights_sent_bytes = self._sent_bytes.mean_at_evaluation()
        sources = exchange.publishing.sources
        if sources and not is_final and not exchange.publishing.used_central_weights:
            steps = [source.job_step for source in sources]
            # Independent workers know only their own steps, whose mean is the global step.
            self.weights_step = max(steps) if exchange.traits.rejoins else sum(steps) // len(steps)
            self.weights_time = max(source.time for source in sources)
        error = 0.0 if consensus is None else consensus.error
        self._missing_workers = 0
        if self.final_samples is not None:
            workers = exchange.publishing.expected_workers() or [exchange.me]
            error, steps = self.final_samples.estimate_error(workers)
            consensus = Consensus(exchange.flat.vector, error, steps or [exchange.counter.job_step])
        elif self._lacks_workers(is_final):
            error = math.nan
            if not is_final and not exchange.publishing.used_central_weights:
                expected = (
                    len(exchange.publishing.expected_workers()) if exchange.traits.rejoins else exchange.job.workers
                )
                self._missing_workers = max(0, expected - len(sources))
        num_missing, error = self._shard.sum(consensus is None, error)
        return None if consensus is None or num_missing else consensus._replace(error=error)

    def _lacks_workers(self, is_final: bool) -> bool:
        exchange = self._exchange
        if exchange.traits.steps_together:
            return False
        # A worker that never takes over a peer's weights has its own even while its process starts or restarts.
        if not exchange.traits.rejoins and len(exchange.publishing.sources) < exchange.job.workers:
            return True
        return exchange.publishing.lacks_workers(at_last_step=is_final)

    def error_metrics(self, consensus: Consensus) -> dict[str, float]:
        metrics = {"consensus_error": consensus.error}
        is_sampled = self.final_samples is not None or self._exchange.traits.servers > 0
        if self.error_before_exchange is not None:
            metrics = {
                "consensus_error": self.error_before_exchange,
                "consensus_error_after_exchange": consensus.error,
            }
            is_sampled = True
        if is_sampled and self._sample_is_partial and math.isfinite(metrics["consensus_error"]):
            metrics["consensus_error_estimated"] = True
        return metrics

    def write(
        self, step: int, test_metrics: dict[str, float], consensus: Consensus, mass_audit: dict[str, Any]
    ) -> None:
        metrics: dict[str, Any] = {
            **{f"test_{name}": value for name, value in test_metrics.items()},
            **self.error_metrics(consensus),
            "workers": len(consensus.steps),
            "oldest_step": min(self.block_steps or consensus.steps),
            "newest_step": max(self.block_steps or consensus.steps),
            **self._simulation.consensus_time_metrics(),
        }
        if self._missing_workers:
            metrics["missing_workers"] = self._missing_workers
        if not self._exchange.job.clock.simulated:
            metrics["weights_step"] = self.weights_step
            metrics["weights_age_s"] = time.time() - self.weights_time
        if self.block_steps:
            metrics["weights_step"] = max(self.block_steps)
        if self.weights_sent_bytes is not None:
            metrics["sent_bytes_per_worker"] = self.weights_sent_bytes
        if mass_audit:
            metrics["ledger"] = mass_audit
        if self._evaluator.has_partition and step > 0 and any(steps := steps_per_rank(self._exchange)):
            metrics["step_shares"] = [count / sum(steps) for count in steps]
        self._metrics_writer.write(step, metrics)

    def audit_mass(self) -> dict[str, Any]:
        """Return the fractions of the total push-sum weight at workers, in transit and lost, or {} if unknown."""
        has_final_model = self._exchange.holds_consensus  # True on the last worker to finish
        if not (self._exchange.mass or (has_final_model and self._exchange.traits.has_mass)):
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

    def close(self, timeout_s: float) -> None:
        self._metrics_writer.close(timeout_s)
