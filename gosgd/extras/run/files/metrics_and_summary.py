"""Writes a script's training metrics, evaluation results and summary to the run directory."""

import functools
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from gosgd.extras.run.config import ScriptRun
from gosgd.extras.run.deviations import Deviations
from gosgd.extras.run.files.job_marks import JobMarks
from gosgd.gossip.methods import Exchange
from gosgd.trainers.run_files import loggers
from gosgd.trainers.run_files.run_directory import RunDirectory
from gosgd.trainers.run_files.run_summary import (
    RunSummary,
    build_run_summary,
    empty_summary,
    summary_text,
    write_summary,
)
from gosgd.trainers.worker.final_repair import finished_workers


class ScriptRecords:
    """Writes the same files as a worker of `gosgd train`, with the metrics that are available from the script."""

    def __init__(self, run: ScriptRun, directory: RunDirectory, rank: int, deviations: Deviations) -> None:
        self._deviations = deviations
        self._run = run
        self._directory = directory
        self._rank = rank
        self._exchange: Exchange | None = None
        self._files: dict[str, loggers.Metrics] = {}
        self._samples_per_step = 0
        self._announced: dict[str, int] = {}
        self._noted: dict[str, Any] = {}
        self._final_metrics: dict[str, float] = {}
        self._written_steps = 0
        self._written_at = time.monotonic()

    def follow(self, exchange: Exchange) -> None:
        """Write the metrics of this exchange from now on."""
        self._exchange = exchange
        self._deviations.present_step = lambda: exchange.steps
        self._final_metrics = {}
        self._written_steps = 0
        self._written_at = time.monotonic()

    def _file(self, path: Path, series: str) -> loggers.Metrics:
        if series not in self._files:
            tensorboard = functools.partial(loggers.tensorboard, self._directory, series)
            self._files[series] = loggers.Metrics(path, {"tensorboard": tensorboard})
        return self._files[series]

    def announce(self, steps: int = 0, samples_per_step: int = 0) -> None:
        """Tell the launcher the job's planned steps and the samples per local step. A value of 0 means unknown."""
        self._samples_per_step = samples_per_step or self._samples_per_step
        facts = {name: value for name, value in (("steps", steps), ("samples_per_step", samples_per_step)) if value}
        if not facts.items() <= self._announced.items():
            self._announced |= facts
            self._directory.update_env_file(**self._announced)

    def note(self, **figures: Any) -> None:
        """Add values to the next metrics line. Tensors are read only when that line is written, to avoid GPU syncs."""
        self._noted |= figures

    def write_metrics(self, waited_s: float | None = None) -> None:
        """Write a metrics line for the exchange's steps since the previous line."""
        if (exchange := self._exchange) is not None:
            waiting = {} if waited_s is None else {"waited_s": waited_s}
            steps = exchange.steps, exchange.status.process_steps, exchange.counter.job_step
            self.write_line(*steps, lambda: exchange.stats() | waiting)

    def write_line(self, step: int, process_steps: int, job_step: int, stats: Callable[[], Mapping[str, Any]]) -> None:
        """Append a line to `metrics.jsonl`, unless this process has taken no step since the previous line."""
        if not (steps := process_steps - self._written_steps):
            return
        now = time.monotonic()
        metrics: dict[str, Any] = {name: float(value) for name, value in self._noted.items()}
        metrics["seconds"] = now - self._written_at
        if self._samples_per_step:
            metrics["samples_per_second"] = steps * self._samples_per_step / max(metrics["seconds"], 1e-9)
        metrics["job_step"] = job_step
        metrics["exchange"] = stats()
        path = self._directory.worker_folder(self._rank) / "metrics.jsonl"
        self._file(path, f"worker-{self._rank}").write(step, metrics)
        self._written_steps += steps
        self._written_at = now

    def note_evaluation(self, step: int, figures: Mapping[str, float], is_final: bool, writes: bool) -> None:
        """Log an evaluation's metrics if `writes` is true, and keep them for the summary if `is_final` is true."""
        if is_final:
            self._final_metrics |= figures
        if writes:
            line = {f"test_{name}": value for name, value in figures.items()}
            self._file(self._directory.metrics, "consensus").write(step, line)

    def summary(self, interrupted: bool) -> RunSummary:
        """Build the run summary. Call this while the job's shared memory still exists."""
        exchange = self._exchange
        assert exchange is not None
        method = exchange.traits.method
        began = exchange.job.started_at()
        summary = build_run_summary(self._run.name, method, exchange, self._directory, self._samples_per_step, began)
        summary["interrupted"] = interrupted
        if exchange.job.workers > 1:
            self._deviations.extend([{"step": 0, "reason": f"the workers train with the method {method}, not as DDP"}])
        if exchange.missing_workers:
            summary["missing_workers"] = list(exchange.missing_workers)
        if not interrupted and (finished := finished_workers(exchange, exchange.missing_workers)):
            reason = f"workers {finished} have finished training, but the final model lacks their last weights"
            self._deviations.extend([{"step": exchange.steps, "reason": reason, "check": "incomplete_final_model"}])
        consensus = exchange.snapshots.consensus()
        lacks_workers = not exchange.traits.steps_together and exchange.publishing.lacks_workers(at_last_step=True)
        if consensus is not None and not lacks_workers:
            summary["consensus_error"] = consensus.error
        return summary

    def summary_without_training(self) -> RunSummary:
        """Return the summary of a script that has exchanged nothing, such as one that only evaluates."""
        return empty_summary(self._run.name, "none", self._run.run.workers, self._directory)

    def write_summary(self, summary: RunSummary) -> None:
        """Write the summary, which tells the launcher that the job is done."""
        summary["deviations"] = self._deviations.entries()
        if allowed := {*summary.get("allowed", ()), *self._run.run.allow}:
            summary["allowed"] = sorted(allowed)
        write_summary(self._directory, summary, self._final_metrics)

    def write_final_summary(self, summary: RunSummary, marks: JobMarks) -> None:
        """Write the summary of a successful script. If the disk is full, pass it to the launcher in shared memory."""
        try:
            self.write_summary(summary)
        except OSError:
            marks.keep_unwritten_summary(summary_text(summary, self._final_metrics))

    def close(self) -> None:
        for file in self._files.values():
            file.close(self._run.run.grace_s / 4)
