"""What a worker of a script writes to the run directory: metrics, evaluations and the summary."""

from __future__ import annotations

import functools
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from gosgd.gossip.methods import Exchange
from gosgd.trainers.run import loggers
from gosgd.trainers.run.run_directory import RunDirectory
from gosgd.trainers.run.run_summary import RunSummary, summarize, write_summary
from gosgd.trainers.scripts.config import ScriptRun


class ScriptRecords:
    """Writes the same files as a worker of `gosgd train`, as far as a script tells the figures."""

    def __init__(self, run: ScriptRun, directory: RunDirectory, exchange: Exchange) -> None:
        self._run = run
        self._directory = directory
        self._exchange = exchange
        rank = exchange.me.rank
        self._metrics = self._open(directory.worker_folder(rank) / "metrics.jsonl", f"worker-{rank}")
        self._evaluations = self._open(directory.metrics, "consensus")
        self._samples_per_step = 0
        self._announced: dict[str, int] = {}
        self._noted: dict[str, Any] = {}
        self._final_figures: dict[str, float] = {}
        self._written_steps = 0
        self._written_at = time.monotonic()
        self._summary: RunSummary | None = None

    def _open(self, path: Path, series: str) -> loggers.Metrics:
        return loggers.Metrics(path, {"tensorboard": functools.partial(loggers.tensorboard, self._directory, series)})

    def announce(self, steps: int = 0, samples_per_step: int = 0) -> None:
        """Tell the launcher the steps of the job and the samples in a local step, as far as they are known."""
        self._samples_per_step = samples_per_step or self._samples_per_step
        facts = {name: value for name, value in (("steps", steps), ("samples_per_step", samples_per_step)) if value}
        if not facts.items() <= self._announced.items():
            self._announced |= facts
            self._directory.add_to_environment(**self._announced)

    def note(self, **figures: Any) -> None:
        """Add figures to the next line of metrics. A tensor is read from its device only then."""
        self._noted |= figures

    def write_metrics(self) -> None:
        """Write a line about the steps since the last one."""
        exchange = self._exchange
        steps = exchange.status.steps_made - self._written_steps
        if not steps:
            return
        now = time.monotonic()
        figures: dict[str, Any] = {name: float(value) for name, value in self._noted.items()}
        figures["samples_per_second"] = steps * (self._samples_per_step or 1) / max(now - self._written_at, 1e-9)
        figures["job_step"] = exchange.job_step
        figures["exchange"] = exchange.stats()
        self._metrics.write(exchange.steps, figures)
        self._written_steps += steps
        self._written_at = now

    def write_evaluation(self, step: int, figures: Mapping[str, float], is_final: bool) -> None:
        """Write the figures of an evaluation of the consensus model."""
        if is_final:
            self._final_figures |= figures
        self._evaluations.write(step, {f"test_{name}": value for name, value in figures.items()})

    def prepare_summary(self, interrupted: bool) -> None:
        """Collect the figures of the job, while its shared memory exists."""
        exchange = self._exchange
        began = exchange.job.started_at()
        self._summary = summarize(self._run.name, "gosgd", exchange, self._directory, self._samples_per_step, began)
        self._summary["interrupted"] = interrupted
        if (consensus := exchange.consensus()) is not None:
            self._summary["consensus_error"] = consensus.error

    def close(self, succeeded: bool) -> None:
        """Close the metrics. Write the summary, which tells the launcher that the job is done, if this worker has it.

        Args:
            succeeded: whether the script has ended without an error, so that it has saved its model.
        """
        self._metrics.close(self._run.run.grace_s / 4)
        self._evaluations.close(self._run.run.grace_s / 4)
        if succeeded and self._summary is not None:
            write_summary(self._directory, self._summary, self._final_figures)
