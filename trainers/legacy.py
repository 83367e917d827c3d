"""The released constructors of the worker's services, which took the built-in trainer's components."""

from __future__ import annotations

from gosgd.gossip.methods import Exchange
from gosgd.gossip.runtime.lifecycle.stopping import StopPolicy
from gosgd.trainers.checkpoints.model_export import ModelExporter
from gosgd.trainers.checkpoints.tensor_file import ShardWriters
from gosgd.trainers.config import RunConfig
from gosgd.trainers.data.base import Data
from gosgd.trainers.evaluation.held_out_sets import HeldOutSets
from gosgd.trainers.evaluation.monitor import job_criterion
from gosgd.trainers.evaluation.task_evaluator import TaskEvaluator
from gosgd.trainers.local_step.train_step import LocalTrainer
from gosgd.trainers.monitor_options import MonitorOptions
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.worker import checkpoints, evaluation, monitor
from gosgd.trainers.worker.final_results import FinalResults
from gosgd.trainers.worker.sent_bytes import SentBytesCounter
from gosgd.trainers.worker_assembly import worker_options


class WorkerCheckpoints(checkpoints.WorkerCheckpoints):
    def __init__(
        self,
        run: RunConfig,
        directory: RunDirectory,
        exchange: Exchange,
        local: LocalTrainer,
        writers: ShardWriters,
        sent_bytes: SentBytesCounter | None = None,
    ) -> None:
        super().__init__(worker_options(run, directory), directory, exchange, local, writers, sent_bytes)


class ConsensusEvaluation(evaluation.ConsensusEvaluation):
    def __init__(
        self,
        run: RunConfig,
        directory: RunDirectory,
        exchange: Exchange,
        local: LocalTrainer,
        data: Data,
        held_out_sets: HeldOutSets,
        stop_policy: StopPolicy,
        writers: ShardWriters,
        sent_bytes: SentBytesCounter | None = None,
    ) -> None:
        evaluator = TaskEvaluator(run, directory, exchange, local, data, held_out_sets, writers)
        super().__init__(worker_options(run, directory), directory, exchange, local, evaluator, stop_policy, sent_bytes)
        results = FinalResults(self._options, directory, exchange, local, evaluator, self)
        self.evaluate_final_sharded, self.finish = results.evaluate_final_sharded, results.finish
        self.publish_last_weights = results.publish_last_weights
        self.request_final_snapshots = results.request_final_snapshots
        self.serve_final_snapshot = results.serve_final_snapshot

    def end_training(self) -> None:
        self.measurement.is_training_over = True


class BestModelMonitor(monitor.BestModelMonitor):
    def __init__(
        self,
        options: MonitorOptions,
        directory: RunDirectory,
        exchange: Exchange,
        exporter: ModelExporter,
        held_out_sets: HeldOutSets,
    ) -> None:
        criterion = job_criterion(exporter.run, exporter.data, directory, held_out_sets)
        super().__init__(options, directory, exchange, criterion, exporter.write)
