"""`train.monitor`: keeps the best consensus model, and stops the job when the metric no longer improves.

All state is in the run directory: the best value in best/, and the evaluations since then in metrics.jsonl. So any
worker can take over the evaluations at any time, and a resumed job continues the count.
"""

from __future__ import annotations

import logging
import math
import shutil
from collections.abc import Iterator

from gosgd.gossip.communication.membership.member import JobPhase
from gosgd.gossip.methods import Exchange
from gosgd.trainers.checkpoints.best_model import BestModel, Criterion, replace_best, stored_best
from gosgd.trainers.checkpoints.model_export import ModelExport
from gosgd.trainers.config import RunConfig, method_options_of_run
from gosgd.trainers.data.base import Data, split_options
from gosgd.trainers.evaluation.held_out_sets import HeldOutSets
from gosgd.trainers.monitor_options import MonitorOptions, usual_mode
from gosgd.trainers.run_files.run_directory import RunDirectory, read_lines
from gosgd.trainers.run_files.run_summary import RunSummary

_log = logging.getLogger("gosgd")


def criterion_of(run: RunConfig, data: Data, digest: str | None) -> Criterion:
    """Return how a job with `train.monitor` compares models, given its `held_out_digest`."""
    assert run.train.monitor is not None
    return Criterion(
        metric=run.train.monitor.metric,
        mode=run.train.monitor.direction,
        held_out=split_options(run.data).held_out,
        held_out_size=data.test_size(),
        eval_samples=run.run.eval_samples,
        held_out_digest=digest,
    )


def recorded_held_out_digest(directory: RunDirectory) -> str | None:
    """Return the launcher's digest. The workers' own ones could differ, for example through random transforms."""
    return directory.read_environment().get("held_out_digest")


class Monitor:
    """The part of one worker in model selection and early stopping.

    Attributes:
        stops: whether the job stops early, as of the last `update`.
        stops_together: whether all workers have learned that at the same step.
    """

    def __init__(
        self,
        options: MonitorOptions,
        directory: RunDirectory,
        exchange: Exchange,
        export: ModelExport,
        sets: HeldOutSets,
    ) -> None:
        self._options = options
        self._directory = directory
        self._exchange = exchange
        self._export = export
        self._processes = export.writers.shard
        self._criterion = criterion_of(export.run, export.data, recorded_held_out_digest(directory))
        if sets.are_separate:  # the launcher has read only the set of worker 0
            digest = f"{self._criterion.held_out_digest or ''}+{sets.digest()}"
            self._criterion = self._criterion.model_copy(update={"held_out_digest": digest})
        self._draft = directory.path / f".best-of-worker-{exchange.me.rank}"
        self._is_out_of_patience = False
        self.stops = False
        self.stops_together = False

    def start(self, step: int) -> None:
        """Continue from a step of the job. An earlier job may have been killed while it was stopping."""
        self._remove_draft()
        self.check_patience(step)
        self.update(all_workers=True)

    # ---- the best model

    def offer(self, step: int, metrics: dict[str, float]) -> None:
        """Save the model if it is the best so far. It must still have the weights that were evaluated."""
        self._options.check_metric(metrics)
        value = metrics[self._options.metric]
        (improves,) = self._processes.agree(self._improves(value))
        if not improves:
            return
        self._exchange.flat.reshard()
        try:
            self._export.write(self._draft, BestModel(step=step, metrics=metrics, criterion=self._criterion).metadata())
            # Around a restart, two workers may evaluate at the same time.
            if self._processes.index == 0 and self._improves(value):
                self._set_aside_incomparable_model()
                replace_best(self._draft, self._directory.best)
        except OSError as error:
            _log.warning("the model of step %d is the best so far, but cannot be saved in best/: %s", step, error)
        finally:
            self._remove_draft()

    def _remove_draft(self) -> None:
        if self._processes.index == 0:
            shutil.rmtree(self._draft, ignore_errors=True)

    def _best(self) -> BestModel | None:
        best = stored_best(self._directory.best)
        return best if best is not None and best.criterion == self._criterion else None

    def _improves(self, value: float) -> bool:
        best = self._best()
        return math.isfinite(value) and (best is None or best.is_beaten_by(value))

    def _set_aside_incomparable_model(self) -> None:
        folder = self._directory.best
        stored = stored_best(folder)
        if stored is None or stored.criterion == self._criterion:
            return
        kept = folder.rename(folder.with_name(f"best-before-job-{self._directory.job_number()}"))
        changed = [name for name, value in stored.criterion if value != getattr(self._criterion, name)]
        _log.warning(
            "train.monitor resets its best score and starts over after a change of %s, because the scores are no longer"
            " comparable; the earlier best model is in %s",
            ", ".join(name for name in changed if name != "held_out_digest") or "the held-out samples or the task",
            kept,
        )

    # ---- early stopping

    def check_patience(self, step: int, metrics: dict[str, float] | None = None) -> None:
        """Count the evaluations without an improvement up to a step.

        Args:
            metrics: of that step, if its line in metrics.jsonl may not have been written yet.
        """
        patience = self._options.patience
        if patience is None:
            return
        lines = read_lines(self._directory.metrics)
        best = self._best()
        is_over = False
        if best is not None:
            # A resumed job repeats the evaluations since its checkpoint, which must count once.
            values = {line["step"]: line.get(f"test_{self._options.metric}") for line in lines}
            if metrics is not None:
                values[step] = metrics[self._options.metric]
            recent = [values[at] for at in sorted(values) if best.step < at <= step][-patience:]
            # A better model is missing from best/ if the disk was full.
            is_over = len(recent) == patience and not any(map(best.is_beaten_by, recent))
        self._is_out_of_patience |= bool(self._processes.agree(is_over)[0])

    def update(self, all_workers: bool) -> None:
        """Pass this worker's decision on, and learn that of the others. Call this after every step.

        Args:
            all_workers: whether all workers of a synchronous method pass True now, so that they can agree.
        """
        if self._options.patience is None:
            return
        exchange = self._exchange
        votes = exchange.gather_at_step(self._is_out_of_patience) if all_workers else None
        self.stops_together = any(votes or ())
        if self.stops_together or self._is_out_of_patience:
            exchange.status.set_job_phase(JobPhase.STOPPING)
        self.stops = bool(self._processes.agree(exchange.view.phase() >= JobPhase.STOPPING)[0])

    def add_to(self, summary: RunSummary, planned_steps: int) -> None:
        """Add the best model to the summary, and whether the job has stopped early."""
        best = self._best()
        summary["best"] = None if best is None else best.for_summary()
        summary["patience"] = self._options.patience
        summary["stopped_early"] = self.stops and summary["steps"] < planned_steps


def has_stopped_early(run: RunConfig, directory: RunDirectory, criterion: Criterion | None) -> bool:
    """Return whether a run has stopped early, and would do so again at once with this configuration."""
    options, summary = run.train.monitor, directory.stored_summary()
    if options is None or options.patience is None or not summary.get("stopped_early"):
        return False
    best = summary["best"] or {}
    if digest := best.get("held_out_digest"):  # only the workers know the part for per-worker test sets
        best["held_out_digest"] = digest.partition("+")[0] or None
    has_same_goal = criterion is not None and all(best.get(name) == value for name, value in criterion)
    return has_same_goal and options.patience <= summary["patience"]


def monitor_conflict(run: RunConfig) -> str | None:
    """Return why the monitored metric would be meaningless in a job, or None if it is not."""
    if run.train.monitor is None or not method_options_of_run(run).local_patterns():
        return None
    return (
        "train.monitor: got exchange.local, expected one model for all workers, because only worker 0's personalized"
        " layers would be scored and saved; set train.monitor=null and choose train.steps from the workers' curves in"
        " gosgd report, or remove exchange.local"
    )


def monitor_warnings(run: RunConfig, steps: int) -> Iterator[str]:
    """Yield the doubts about the model selection of a job, before it starts."""
    options = run.train.monitor
    if options is None:
        return
    if conflict := monitor_conflict(run):
        yield conflict
    if run.data.held_out != "validation":
        yield (
            "train.monitor selects the model on the test set, so its test metrics will be too optimistic; set"
            " data.held_out=validation"
        )
    if (usual := usual_mode(options.metric)) not in (None, options.direction):
        yield f"train.monitor.mode={options.mode} keeps the model with the worst {options.metric}; expected {usual}"
    if run.run.eval_every >= steps:
        yield f"train.monitor has no evaluations to compare in {steps:,} steps; lower run.eval_every"
