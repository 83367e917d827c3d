"""Scores the built-in trainer's model with its task on the held-out data."""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from torch import nn

from gosgd.gossip.methods import Exchange
from gosgd.trainers.checkpoints.best_model import SelectionCriterion
from gosgd.trainers.checkpoints.model_export import ModelExporter
from gosgd.trainers.checkpoints.model_folder import is_pretrained
from gosgd.trainers.checkpoints.model_inputs import describe_model_inputs
from gosgd.trainers.checkpoints.tensor_file import ShardWriters
from gosgd.trainers.config import RunConfig, evaluates_local_models
from gosgd.trainers.data.base import CustomData, Data, split_options
from gosgd.trainers.data.batch import Batch, batch_chunk, get_targets
from gosgd.trainers.data.sampling.partitions import OwnConfig
from gosgd.trainers.evaluation.confusion_matrix import confusion_matrix, write_confusion_matrix
from gosgd.trainers.evaluation.held_out_metrics import MetricSums, mean_metrics, metric_sums
from gosgd.trainers.evaluation.held_out_sets import HeldOutSets
from gosgd.trainers.evaluation.monitor import job_criterion
from gosgd.trainers.evaluation.same_held_out import check_same_held_out
from gosgd.trainers.evaluation.sharded_evaluation import ShardedEvaluation
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.run_files.run_summary import RunSummary
from gosgd.trainers.tasks import Task
from gosgd.trainers.torch_settings.precision import Precision
from gosgd.trainers.worker.evaluator import Evaluator


class TaskEvaluator(Evaluator):
    def __init__(
        self, run: RunConfig, directory: RunDirectory, model: nn.Module, task: Task, data: Data, sets: HeldOutSets
    ) -> None:
        self._run, self._directory, self._model, self._task = run, directory, model, task
        self._data, self._held_out_sets = data, sets
        self._precision = Precision(run.train.precision, data.device)
        self.is_pretrained = is_pretrained(model) or run.train.init_from is not None
        self.evaluates_local_models = evaluates_local_models(run)
        self.has_partition = split_options(run.data).partition is not None
        self.model_metadata = describe_model_inputs(run, data).metadata()

    def connect(self, exchange: Exchange, writers: ShardWriters) -> None:
        run, data, held_out_sets = self._run, self._data, self._held_out_sets
        self._exporter = ModelExporter(run, self._model, data, writers)
        self.sharding = ShardedEvaluation(exchange, self._model, data, held_out_sets, writers.shard)
        if isinstance(run.data, CustomData) and not isinstance(split_options(run.data).partition, OwnConfig):
            check_same_held_out(exchange.job, data, "return the same on all, or pool them with data.partition.name=own")
        if exchange.job.rank == 0 and not exchange.traits.collective:
            held_out_sets.load_all()  # this worker will evaluate alone, so a missing set shows before training

    def batches(self, most: int | None = None, local: bool = False) -> Iterator[Batch]:
        return self._held_out_sets.local_batches(most) if local else self._held_out_sets.batches(most)

    def measure(self, batches: Iterator[Batch]) -> MetricSums:
        return metric_sums(self._task, self._model, self._micro_batches(batches), self._precision)

    def _micro_batches(self, batches: Iterator[Batch]) -> Iterator[Batch]:
        """In a multi-process worker, a full batch may not fit in one process's memory."""
        for batch in batches:
            num_chunks = min(self._run.train.processes, len(get_targets(batch)))
            for chunk_index in range(num_chunks):
                yield batch_chunk(batch, chunk_index, num_chunks) if num_chunks > 1 else batch

    def metrics(self, sums: Sequence[MetricSums]) -> dict[str, float]:
        return mean_metrics(self._task, sums)

    def criterion(self) -> SelectionCriterion:
        return job_criterion(self._run, self._data, self._directory, self._held_out_sets)

    def export(self, folder: Path, metadata: Mapping[str, str]) -> None:
        self._exporter.write(folder, metadata)

    def add_to_summary(self, summary: RunSummary, sums: Sequence[MetricSums]) -> None:
        summary["held_out"] = "validation" if self._run.data.held_out == "validation" else "test"
        if self._held_out_sets.differ_by_worker:
            summary["pooled_sets"] = self._held_out_sets.coverage()
        class_names = self._data.encoding().class_names_or_indices()
        matrix = confusion_matrix(sums, class_names, self.metrics(sums) if sums else {})
        write_confusion_matrix(self._directory.final, matrix)
