"""Best-model saving and early stopping (`train.monitor`).

All state is on disk: the best score is saved with the best model, and later scores are in metrics.jsonl. Any worker
can therefore take over evaluation, and the count of evaluations without improvement survives a resume.
"""

import contextlib
import json
import logging
import math
import shutil
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from gosgd.gossip.communication.membership.member import JobPhase
from gosgd.gossip.methods import Exchange
from gosgd.gossip.weights.sharded_replicas import Shard
from gosgd.trainers.checkpoints.best_model import (
    BestModelRecord,
    SelectionCriterion,
    read_best_model,
    replace_best_model,
)
from gosgd.trainers.monitor_options import MonitorOptions
from gosgd.trainers.run_files.run_directory import RunDirectory, read_lines
from gosgd.trainers.run_files.run_summary import RunSummary
from gosgd.utils.atomic_files import append_line

_log = logging.getLogger("gosgd")


class BestModelMonitor:
    """Keeps the best model and decides on early stopping. Each worker has one instance."""

    def __init__(
        self,
        options: MonitorOptions,
        directory: RunDirectory,
        exchange: Exchange,
        criterion: SelectionCriterion,
        export: Callable[[Path, Mapping[str, str]], None],
    ) -> None:
        self._options = options
        self._directory = directory
        self._exchange = exchange
        self._export = export
        self._shard = exchange.job.shard or Shard()
        self._criterion = criterion
        self._temp_folder = directory.path / f".best-of-worker-{exchange.me.rank}"
        self._unsaved_file = exchange.job.directory.path / "unsaved-best.jsonl"  # not on the disk, which may be full
        self._is_out_of_patience = False
        self.stops = False  # whether early stopping has been triggered
        self.stops_together = False  # whether all workers agreed to stop early at the same step

    def start(self, step: int) -> None:
        """Check at start-up whether early stopping is already due, in case the run was killed while stopping early."""
        self._remove_temp_folder()
        self.check_patience(step)
        self.update(all_workers=True)

    # ---- best-model selection

    def save_if_best(self, step: int, metrics: dict[str, float]) -> None:
        """Save the model if `metrics` has the best score so far. The evaluated weights must still be loaded."""
        self._options.check_metric(metrics)
        metric_value = metrics[self._options.metric]
        (is_new_best,) = self._shard.agree(self._is_new_best(metric_value))
        if not is_new_best:
            return
        self._exchange.flat.reshard()
        try:
            self._export(
                self._temp_folder, BestModelRecord(step=step, metrics=metrics, criterion=self._criterion).metadata()
            )
            # Check the score again, because another worker may have saved a better model during the write.
            if self._shard.index == 0 and self._is_new_best(metric_value):
                self._archive_best_if_criterion_changed()
                replace_best_model(self._temp_folder, self._directory.best)
        except OSError as error:
            _log.warning("the model of step %d is the best so far, but cannot be saved in best/: %s", step, error)
            with contextlib.suppress(OSError):
                append_line(self._unsaved_file, json.dumps({"time": time.time(), "step": step, "value": metric_value}))
        finally:
            self._remove_temp_folder()

    def check_best_is_saved(self) -> None:
        """Call this at the end of the job. Until then, a better model may replace the one that could not be saved."""
        if lost := [record["step"] for record in read_lines(self._unsaved_file) if self._is_new_best(record["value"])]:
            self._exchange.job.checks.fail(
                "unsaved_best_model",
                f"the model of step {lost[-1]} was better than the one in best/, but could not be saved; free disk"
                " space or repair the folder, and train again in a new run directory",
            )

    def _remove_temp_folder(self) -> None:
        if self._shard.index == 0:
            shutil.rmtree(self._temp_folder, ignore_errors=True)

    def _read_comparable_best(self) -> BestModelRecord | None:
        best = read_best_model(self._directory.best)
        return best if best is not None and best.criterion == self._criterion else None

    def _is_new_best(self, value: float) -> bool:
        best = self._read_comparable_best()
        return math.isfinite(value) and (best is None or best.is_beaten_by(value))

    def _archive_best_if_criterion_changed(self) -> None:
        folder = self._directory.best
        previous_best = read_best_model(folder)
        if previous_best is None or previous_best.criterion == self._criterion:
            return
        backup_folder = folder.rename(folder.with_name(f"best-before-job-{self._directory.job_number()}"))
        changed_fields = [name for name, value in previous_best.criterion if value != getattr(self._criterion, name)]
        _log.warning(
            "train.monitor resets its best score and starts over after a change of %s, because the scores are no longer"
            " comparable; the earlier best model is in %s",
            ", ".join(name for name in changed_fields if name != "held_out_digest")
            or "the held-out samples or the task",
            backup_folder,
        )

    # ---- early stopping

    def check_patience(self, step: int, metrics: dict[str, float] | None = None) -> None:
        """Request early stopping if the last `patience` evaluations up to `step` did not improve the metric.

        Args:
            metrics: the metrics at `step`, in case they are not in metrics.jsonl yet.
        """
        patience = self._options.patience
        if patience is None:
            return
        records = read_lines(self._directory.metrics)
        best = self._read_comparable_best()
        should_stop = False
        if best is not None:
            # Deduplicate by step, because a resumed job repeats the evaluations since its checkpoint.
            values = {record["step"]: record.get(f"test_{self._options.metric}") for record in records}
            if metrics is not None:
                values[step] = metrics[self._options.metric]
            last_values = [values[eval_step] for eval_step in sorted(values) if best.step < eval_step <= step][
                -patience:
            ]
            # Keep training if a recent score beats the saved best model, as when a full disk prevented saving.
            should_stop = len(last_values) == patience and not any(map(best.is_beaten_by, last_values))
        self._is_out_of_patience |= bool(self._shard.agree(should_stop)[0])

    def update(self, all_workers: bool) -> None:
        """Share the early-stopping decision among the workers. Call this after every step.

        Args:
            all_workers: gather the decision collectively. All synchronous workers must pass True at the same step.
        """
        if self._options.patience is None:
            return
        exchange = self._exchange
        stop_votes = exchange.coordination.gather_at_step(self._is_out_of_patience) if all_workers else None
        self.stops_together = any(stop_votes or ())
        if self.stops_together or self._is_out_of_patience:
            exchange.status.set_job_phase(JobPhase.STOPPING)
        self.stops = bool(self._shard.agree(exchange.view.phase() >= JobPhase.STOPPING)[0])

    def add_to_summary(self, summary: RunSummary, planned_steps: int) -> None:
        """Add the best model's metrics and the early-stopping status to the run summary."""
        best = self._read_comparable_best()
        summary["best"] = None if best is None else best.summary_entry()
        summary["patience"] = self._options.patience
        summary["stopped_early"] = self.stops and summary["steps"] < planned_steps
