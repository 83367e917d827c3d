"""Writes one worker's lines of training metrics."""

import logging
import math
import time
from typing import Any

from gosgd import gossip
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers.checkpoints.selection import Checkpoints
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.worker.options import WorkerOptions
from gosgd.trainers.worker.sent_bytes import SentBytesCounter
from gosgd.trainers.worker.simulated_time import SimulatedTimeRecorder
from gosgd.trainers.worker.time_log import TimeLog
from gosgd.trainers.worker.training_state import TrainingState

_log = logging.getLogger("gosgd")


class TrainingLog:
    def __init__(
        self,
        options: WorkerOptions,
        directory: RunDirectory,
        exchange: gossip.Exchange,
        local: TrainingState,
        sent_bytes: SentBytesCounter,
        checkpoints: Checkpoints,
        time_log: TimeLog,
    ) -> None:
        self._exchange = exchange
        self._trainer = local
        self._sent_bytes = sent_bytes
        self._time_log = time_log
        self._checkpoints = checkpoints
        self._shard = exchange.job.shard or Shard()
        self._simulation = SimulatedTimeRecorder(exchange, directory)
        path = directory.worker_folder(exchange.me.rank) / "metrics.jsonl"
        self._metrics_writer = options.open_metrics(path, f"worker-{exchange.me.rank}", self._shard.index == 0)
        self._diverged = False
        self._last_logged_sent_bytes = 0
        self._longest_exchange_s = 0.0
        self.start(0)

    def start(self, step: int) -> None:
        self._first_step = self._last_logged_step = step
        self._last_log_time = time.monotonic()

    def record_exchange(self, seconds: float) -> None:
        self._longest_exchange_s = max(self._longest_exchange_s, seconds)

    def write(self, global_step: int, local_metrics: dict[str, Any]) -> None:
        """Log the averages since the last line, and `local_metrics` from an evaluation of this worker's model."""
        step = self._exchange.steps
        averaged_steps = self._trainer.averaged_steps
        metrics: dict[str, Any] = self._trainer.figures()
        num_samples = metrics.pop("samples")
        # With `balanced_sync`, a very slow worker may be assigned no samples but still takes steps.
        has_new_steps = num_samples != 0 or (step != self._last_logged_step and self._exchange.traits.divides_batches)
        if not has_new_steps and not local_metrics:
            return
        if num_samples != 0 and self._last_logged_step == self._first_step:
            metrics["averaged_steps"] = averaged_steps  # the previous line, if any, is from another process
        self._last_logged_step = step
        line = self._with_worker_metrics(global_step, metrics | local_metrics)
        # Read the clock last, with the line's `time`: collecting the metrics may wait for the GPU or for peers.
        now = time.monotonic()
        line["seconds"] = now - self._last_log_time
        if num_samples is not None:
            line["samples_per_second"] = num_samples / max(line["seconds"], 1e-9)
        self._metrics_writer.write(step, line)
        self._last_log_time = now

    def write_during_step(self, global_step: int, local_metrics: dict[str, Any]) -> None:
        """Log an evaluation of the last completed step. The training averages already include the current one."""
        line = self._with_worker_metrics(global_step, {"seconds": 0.0} | local_metrics)
        self._metrics_writer.write(self._exchange.steps, line)

    def _with_worker_metrics(self, global_step: int, metrics: dict[str, Any]) -> dict[str, Any]:
        step = self._exchange.steps
        metrics["job_step"] = global_step
        metrics["learning_rate"] = self._trainer.current_lr
        with self._exchange.job.clock.recorder.during("exchange"):  # counting a rule's bytes may wait for them
            metrics["exchange"] = stats = self._exchange.stats() | {"longest_ms": 1e3 * self._longest_exchange_s}
        if (sent_bytes := stats.get("sent_bytes")) is not None:
            sent_bytes = stats["sent_bytes"] = round(self._shard.sum(sent_bytes)[0])
            metrics["new_sent_bytes"] = sent_bytes - self._last_logged_sent_bytes
            self._last_logged_sent_bytes = sent_bytes
            metrics["total_sent_bytes"] = self._sent_bytes.worker_total()
        if "message_distance" in stats:  # squared distance between received and own weights; sum over FSDP2 shards
            distance = stats["message_distance"]
            num_missing, total_distance = self._shard.sum(distance is None, distance or 0.0)
            stats["message_distance"] = None if num_missing else total_distance
        self._longest_exchange_s = 0.0
        if not self._diverged and not math.isfinite(metrics.get("loss", 0.0)) and not stats.get("recoveries"):
            self._diverged = True
            advice = self._trainer.divergence_advice
            _log.warning("the loss is %s at step %d: training has diverged; %s", metrics["loss"], step, advice)
        if self._checkpoints.failures:
            metrics["checkpoints_failed"] = self._checkpoints.failures
        return metrics | self._time_log.metrics() | self._simulation.worker_time_metrics()

    def close(self, timeout_s: float) -> None:
        self._metrics_writer.close(timeout_s)
